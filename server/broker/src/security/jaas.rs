//! Reads JAAS configuration: `sasl.jaas.config` values, and the file that `KAFKA_OPTS` names.
//!
//! Corelog runs no login modules. It only reads the options of Kafka's own modules, such as the users of PLAIN.
//! Invariants: the options of one module never apply to another mechanism, an unknown module prevents startup, and
//! errors never contain option values.

use std::path::{Path, PathBuf};

use credentials::files::read_text;
pub use credentials::jaas::LoginModule;
use credentials::jaas::parse_file;

use super::scope::{Configs, Scope};

/// The class of the login module whose options are the users of PLAIN.
pub const PLAIN_MODULE: &str = "org.apache.kafka.common.security.plain.PlainLoginModule";
/// The class of the login module of SCRAM. A broker uses none of its options.
pub const SCRAM_MODULE: &str = "org.apache.kafka.common.security.scram.ScramLoginModule";
/// The class of the login module whose options configure the truststore for the JWKS endpoint.
pub const OAUTH_MODULE: &str = "org.apache.kafka.common.security.oauthbearer.OAuthBearerLoginModule";
/// The login module of GSSAPI. It may share a section with the others, and no client can use that mechanism.
const KERBEROS_MODULE: &str = "com.sun.security.auth.module.Krb5LoginModule";

const CONFIG: &str = "sasl.jaas.config";
const SERVER_SECTION: &str = "KafkaServer";

/// Returns the JAAS file that the JVM options in `kafka_opts` name. As in Java, the last occurrence counts.
pub fn file_in_options(kafka_opts: &str) -> Option<PathBuf> {
    let mut options = kafka_opts.split_whitespace().rev().map(|option| option.replace(['"', '\''], ""));
    let value = options.find_map(|it| it.strip_prefix("-Djava.security.auth.login.config=").map(str::to_owned))?;
    // A second `=` tells Java to ignore its other JAAS files. The value may be a URL.
    let path = value.strip_prefix('=').unwrap_or(&value);
    let path = path.strip_prefix("file://").or(path.strip_prefix("file:")).unwrap_or(path);
    (!path.is_empty()).then(|| path.into())
}

/// The sources of one listener's login modules.
#[derive(Clone, Copy, Default)]
pub struct JaasSources<'a> {
    /// The listener's name, in any case.
    pub listener: &'a str,
    /// The JAAS file, if there is one. It is read only for a mechanism without its own `sasl.jaas.config`.
    pub file: Option<&'a Path>,
}

impl JaasSources<'_> {
    /// Returns the options of the login module `class`, or `None` if there is no JAAS configuration at all. `scope` is
    /// that of the listener and the mechanism. Does blocking file I/O.
    ///
    /// The first of these sources that exists is used alone: the mechanism's own `sasl.jaas.config`, the file's section
    /// `listener.KafkaServer`, its section `KafkaServer`, and a less specific `sasl.jaas.config`, which Kafka ignores.
    /// If several entries set an option, the first counts.
    ///
    /// # Errors
    /// If the source cannot be read, is malformed or has an unknown login module.
    pub fn options(&self, scope: &Scope<'_>, class: &str) -> Result<Option<Configs>, String> {
        let section = match self.file.filter(|_| scope.most_specific().text(CONFIG).is_none()) {
            Some(path) => self.section(path).map_err(|reason| format!("the JAAS file in KAFKA_OPTS: {reason}"))?,
            None => None,
        };
        let modules = match (section, scope.text(CONFIG)) {
            (Some(modules), shared) => {
                if shared.is_some() {
                    tracing::warn!(
                        listener = self.listener,
                        "{CONFIG} without a mechanism prefix has no effect, because the JAAS file takes precedence"
                    );
                }
                modules
            }
            (None, Some(text)) => vec![LoginModule::parse(text).ok_or(format!(
                "{CONFIG} is malformed; expected one login module, as in {class} required name=\"value\";"
            ))?],
            (None, None) => return Ok(None),
        };
        let known = [PLAIN_MODULE, SCRAM_MODULE, OAUTH_MODULE, KERBEROS_MODULE];
        if let Some(unknown) = modules.iter().find(|module| !known.iter().any(|class| module.is(class))) {
            return Err(format!(
                "the JAAS login module {} is not supported, and ignoring it could admit clients that it would reject; \
                 remove it, or use {class}",
                unknown.class
            ));
        }
        Ok(Some(modules.into_iter().rev().filter(|module| module.is(class)).flat_map(|it| it.options).collect()))
    }

    fn section(&self, path: &Path) -> Result<Option<Vec<LoginModule>>, String> {
        let mut sections = parse_file(&read_text(path)?).map_err(|line| {
            format!(
                "file {} is malformed or repeats a section at line {line}; expected {SERVER_SECTION} {{ CLASS required \
                 name=\"value\"; }};",
                path.display()
            )
        })?;
        let names = [format!("{}.{SERVER_SECTION}", self.listener.to_ascii_lowercase()), SERVER_SECTION.to_owned()];
        let modules = names.iter().find_map(|name| sections.remove(name).filter(|modules| !modules.is_empty()));
        // Java substitutes system properties. Here, the reference itself would become the password.
        let is_reference = |value: &str| value.split_once("${").is_some_and(|(_, rest)| rest.contains('}'));
        match modules.iter().flatten().flat_map(|module| &module.options).find(|(_, value)| is_reference(value)) {
            Some((name, _)) => Err(format!(
                "the option {name} in file {} refers to a Java system property; write the value itself, or use \
                 {CONFIG} with ${{env:NAME}}",
                path.display()
            )),
            None => Ok(modules),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_jaas_path_is_read_from_the_jvm_options() {
        let property = "-Djava.security.auth.login.config";
        for (options, path) in [
            (format!("-Xmx1g {property}=/a -Dother=b"), Some("/a")),
            (format!("{property}=/a\n{property}=b"), Some("b")),
            (format!("{property}==file:///a"), Some("/a")),
            (format!("\"{property}=file:/a\""), Some("/a")),
            (format!("{property}= {property}.other=/a"), None),
        ] {
            assert_eq!(file_in_options(&options).as_deref(), path.map(Path::new), "{options}");
        }
    }
}
