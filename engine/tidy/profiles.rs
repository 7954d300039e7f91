//! Checks of the build profiles in the workspace's manifest.

use toml::{Table, Value};

use crate::root;

/// The profile with which the packages are built.
const PACKAGED_PROFILE: &str = "release-lto";

fn read(path: &str) -> String {
    std::fs::read_to_string(root().join(path)).expect("a text file")
}

/// Returns the value at `keys` in `profile`, or else in the nearest profile from which it inherits.
fn setting<'a>(manifest: &'a Table, profile: &str, keys: &[&str]) -> Option<&'a Value> {
    let profile = manifest["profile"].get(profile)?;
    let own = keys.iter().try_fold(profile, |table, key| table.get(key));
    own.or_else(|| setting(manifest, profile.get("inherits")?.as_str()?, keys))
}

/// Returns the packages of `lock` whose optimization level in `profile` is neither 2 nor 3.
///
/// Cargo merges a profile with its parents, and then takes the first of these: the override that names the package,
/// the override `"*"` unless the package is in the workspace, and the level of the profile. An inherited override
/// therefore wins against the profile's own level.
fn packages_below_level_2(manifest: &str, lock: &str, profile: &str) -> Vec<String> {
    let manifest: Table = manifest.parse().expect("a manifest");
    let lock: Table = lock.parse().expect("a lock file");
    let level_at = |keys: &[&str]| setting(&manifest, profile, keys);
    let mut below = Vec::new();
    for package in lock["package"].as_array().expect("a list of packages") {
        let name = package["name"].as_str().expect("a package has a name");
        let version = package["version"].as_str().expect("a package has a version");
        let is_dependency = package.get("source").is_some();
        let level = level_at(&["package", &format!("{name}@{version}"), "opt-level"])
            .or(level_at(&["package", name, "opt-level"]))
            .or(level_at(&["package", "*", "opt-level"]).filter(|_| is_dependency))
            .or(level_at(&["opt-level"]));
        if !matches!(level, Some(Value::Integer(2 | 3))) {
            below.push(name.to_owned());
        }
    }
    below
}

#[test]
fn nothing_in_the_packaged_binary_is_below_level_2() {
    let below = packages_below_level_2(&read("Cargo.toml"), &read("Cargo.lock"), PACKAGED_PROFILE);
    assert!(below.is_empty(), "set opt-level 2 or 3 in [profile.{PACKAGED_PROFILE}.package] for {below:?}");
    for script in ["scripts/release.sh", "server/deploy/build.sh"] {
        let default = format!("PROFILE=${{PROFILE:-{PACKAGED_PROFILE}}}");
        assert!(read(script).contains(&default), "{script} must build with the profile {PACKAGED_PROFILE}");
    }
}

#[test]
fn inherited_overrides_are_found() {
    let manifest = r#"
        [profile.release.package]
        "*".opt-level = 0
        binary.opt-level = 1
        restated.opt-level = 1
        [profile.child]
        inherits = "release"
        opt-level = 3
        package.restated.opt-level = 2
    "#;
    let lock = r#"
        package = [
            { name = "binary", version = "1.0.0" },
            { name = "library", version = "1.0.0" },
            { name = "restated", version = "1.0.0", source = "registry" },
            { name = "unlisted", version = "1.0.0", source = "registry" },
        ]
    "#;
    assert_eq!(packages_below_level_2(manifest, lock, "child"), ["binary", "unlisted"]);
}
