//! Tests that commands and pages about many topics need no more requests, or no larger responses, than about few.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use serde_json::Value;

use crate::broker::Folder;
use crate::cli::Cli;
use crate::commands::produce;
use crate::http_api::client::Http;
use crate::metrics::{scrape, start_with_metrics};
use crate::staging::{OPEN_BY_DEFAULT, WITH_ACLS};

/// More than the slack of [`assert_same_requests`], and few enough for the smallest broker.
const MANY: usize = 40;

/// Returns the growth of each sample of the counter `family` while `action` runs.
fn counted(http: SocketAddr, family: &str, action: impl FnOnce()) -> BTreeMap<String, f64> {
    let before = scrape(http);
    action();
    let mut samples = scrape(http).samples;
    samples.retain(|name, _| name.starts_with(&format!("{family}{{")));
    samples.iter_mut().for_each(|(name, value)| *value -= before.value(name));
    samples
}

/// A member polls while it waits for its assignment, so a few requests may differ.
#[track_caller]
fn assert_same_requests(http: SocketAddr, description: &str, action: impl Fn(&str, usize)) {
    let [few, many] = [("few", 2), ("many", MANY)]
        .map(|(name, topics)| counted(http, "corelog_requests_total", || action(name, topics)));
    assert!(many.values().sum::<f64>() > 0.0, "no request was counted");
    for (api, requests) in many {
        assert!(requests <= few[&api] + 10.0, "{description}: {api} rose from {} to {requests}", few[&api]);
    }
}

fn names(prefix: &str, topics: usize) -> Vec<String> {
    (0..topics).map(|number| format!("{prefix}{number:02}")).collect()
}

#[test]
fn the_requests_of_a_command_do_not_grow_with_its_topics() {
    let folder = Folder::new("many-topics-requests");
    let (broker, http) = start_with_metrics(&folder, &["--set", "offsets.topic.num.partitions=1"]);
    let cli = &Cli::new(broker.address);
    for topics in [names("few", 2), names("many", MANY)] {
        cli.ok(&format!("topic create {} --config cleanup.policy=compact,delete", topics.join(" ")));
        produce(cli, &format!("{} --key k", topics[topics.len() - 1]), "last\n");
    }
    cli.ok("topic consume few01 --group first -n 1");
    for flags in ["", "--from -1h", "--follow -n 1", "--group NAME -n 1", "--group NAME-time --from -1h -n 1"] {
        assert_same_requests(http, flags, |name, _| {
            assert_eq!(cli.ok(&format!("topic consume --regex {name}.* {}", flags.replace("NAME", name))), "last\n");
        });
    }
    assert_same_requests(http, "describe", |name, topics| {
        let described = cli.json(&format!("topic describe --regex {name}.*"));
        let last = &described[topics - 1];
        assert!(described[0]["max_records"] == 0 && last["max_records"] == 1, "{described}");
        assert!(last["partitions"][0]["size_bytes"].as_u64() > Some(0) && last["durability"].is_object(), "{last}");
        assert_eq!(last["configs"]["cleanup.policy"]["value"], "compact,delete");
    });
    for words in ["topic describe", "topic consume", "topic delete --dry-run"] {
        assert_same_requests(http, words, |name, topics| {
            _ = cli.ok(&format!("{words} {}", names(name, topics).join(" ")))
        });
    }
    assert_same_requests(http, "apply", |name, topics| {
        let table = |name: &String| format!("[[topic]]\nname = '{name}'\nconfig.retention.ms = '1h'\n");
        let file = String::from_iter(names(name, topics).iter().map(table));
        let plan = cli.run_with_input("apply -f - --dry-run --json", file.as_bytes()).expect_status(0).json();
        let records = [0, topics - 1].map(|at| &plan["changes"][at]["max_deleted_records"]);
        assert_eq!(records, [0, 1]);
    });
    assert_same_requests(http, "delete", |name, topics| {
        let deleted = cli.ok(&format!("topic delete {} --yes", names(name, topics).join(" ")));
        assert_eq!(deleted.matches("Deleted topic").count(), topics);
    });
    assert!(cli.ok("topic list").starts_with("There are no topics"));
}

#[test]
fn the_requests_of_apply_and_export_do_not_grow_with_the_files() {
    let folder = Folder::new("many-topics-apply");
    let (broker, http) = start_with_metrics(&folder, &[WITH_ACLS, ["--set", "super.users=User:ANONYMOUS"]].concat());
    let cli = &Cli::new(broker.address);
    for round in 1..=2 {
        assert_same_requests(http, "apply", |name, topics| {
            let tables = |name: &String| {
                format!(
                    "[[topic]]\nname = '{name}'\npartitions = {round}\nconfig.retention.ms = '{round}h'\n\
                     [[acl]]\nprincipal = 'u{round}'\ntopic = '{name}'\noperations = 'read'\n\
                     [[quota]]\nuser = '{name}-{round}'\nmutations = 1\n"
                )
            };
            let file = String::from_iter(names(name, topics).iter().map(tables));
            let scope = format!("--scope topics={name} --scope acls={name} --scope quotas={name}");
            cli.run_with_input(&format!("apply -f - --yes --prune {scope}"), file.as_bytes()).expect_status(0);
            cli.run_with_input(&format!("apply -f - --check {scope}"), file.as_bytes()).expect_status(0);
            assert_eq!(cli.ok(&format!("export {scope}")).matches("[[").count(), 3 * topics);
        });
    }
}

#[test]
fn the_creations_that_a_quota_postpones_are_sent_again() {
    let folder = Folder::new("many-topics-creations");
    let (broker, http) = start_with_metrics(&folder, &["--set", "controller.quota.window.num=2"]);
    let cli = Cli::new(broker.address);
    cli.ok("quota set --default-client-id --mutations 8");
    let file = String::from_iter(names("t", 3).iter().map(|it| format!("[[topic]]\nname = '{it}'\npartitions = 10\n")));
    let apply = || _ = cli.run_with_input("apply -f - --yes", file.as_bytes()).expect_status(0);
    let requests = counted(http, "corelog_requests_total", apply);
    assert!(requests["corelog_requests_total{api=\"CreateTopics\"}"] > 2.0, "the quota has postponed nothing");
    assert_eq!(cli.json("topic list").as_array().map(Vec::len), Some(3));
}

#[test]
fn the_deletions_that_a_quota_postpones_are_sent_again() {
    let folder = Folder::new("many-topics-quota");
    let (broker, http) = start_with_metrics(&folder, &["--set", "controller.quota.window.num=2"]);
    let cli = Cli::new(broker.address);
    let topics = names("t", 3).join(" ");
    cli.ok(&format!("topic create {topics} --partitions 10"));
    cli.ok("quota set --default-client-id --mutations 6");
    let requests = counted(http, "corelog_requests_total", || _ = cli.ok(&format!("topic delete {topics} --yes")));
    assert!(requests["corelog_requests_total{api=\"DeleteTopics\"}"] > 1.0, "the quota has postponed nothing");
    assert!(cli.ok("topic list").starts_with("There are no topics"));
}

#[test]
fn a_page_of_offsets_is_measured_alone() {
    let folder = Folder::new("many-topics-pages");
    let (broker, address) = start_with_metrics(&folder, &["--set", "offsets.topic.num.partitions=1"]);
    let cli = &Cli::new(broker.address);
    let http = Http::new(address);
    for (group, topics) in [("few", 2), ("many", MANY)] {
        let topics = names(group, topics);
        cli.ok(&format!("topic create {} --partitions 3", topics.join(" ")));
        produce(cli, &format!("{} --partition 2", topics[1]), "a\nb\n");
        cli.ok(&format!("group seek {group} --to earliest --yes --topic {}", topics.join(" --topic ")));
    }
    let first_page = |group: &str| http.get(&format!("groups/{group}/offsets?limit=4")).expect(200).json();
    let [few, many] = ["few", "many"].map(|group| {
        let bytes = counted(address, "corelog_response_bytes_total", || _ = first_page(group));
        bytes.values().sum::<f64>()
    });
    assert!(few > 0.0 && many < 1.5 * few, "a page has cost {many} bytes, and {few} in a small group");
    assert_eq!(first_page("many")["total"], 3 * MANY);

    let positions = |items: &Value| {
        let fields = |it: &Value| ["topic", "partition", "committed", "end", "lag"].map(|name| it[name].clone());
        Vec::from_iter(items.as_array().expect("a list").iter().map(fields))
    };
    let whole = positions(&cli.json("group describe many")["partitions"]);
    assert_eq!((whole.len(), &whole[5][4]), (3 * MANY, &2.into()));
    for limit in [7, 60, 500] {
        assert_eq!(positions(&http.all_pages(&format!("groups/many/offsets?limit={limit}"))), whole);
    }
}

#[test]
fn the_pages_of_a_list_do_not_each_read_the_whole_list() {
    let folder = Folder::new("many-topics-acls");
    let (broker, address) = start_with_metrics(&folder, &[WITH_ACLS, OPEN_BY_DEFAULT].concat());
    let http = Http::new(address);
    let topics = names("t", MANY);
    Cli::new(broker.address).ok(&format!("acl set --user app --operation read --topic {}", topics.join(",")));
    let mut listed = Value::Null;
    let requests = counted(address, "corelog_requests_total", || listed = http.all_pages("acls?limit=1"));
    assert_eq!(listed, http.get("acls").expect(200).json()["items"]);
    // On a slow machine, the kept rest expires a few times.
    assert!(requests["corelog_requests_total{api=\"DescribeAcls\"}"] < MANY as f64 / 2.0, "{requests:?}");

    let first = http.get("acls?limit=1").expect(200).json();
    let deleted = listed[1]["name"].as_str().unwrap();
    let rule = format!("principal=User:app&resource_type=topic&operation=read&name={deleted}");
    http.send("DELETE", &format!("acls?{rule}"), Value::Null).expect(204);
    let second = http.get(&format!("acls?limit=1&cursor={}", first["next_cursor"].as_str().unwrap()));
    assert_eq!(second.expect(200).json()["items"][0], listed[2]);
}
