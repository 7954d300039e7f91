//! Gives loadgen each kind of file in the ways that editors and shells save text.

use serde_json::json;

use super::{Lab, RUN, State, THOUSAND};

/// Returns the bytes of files that all mean the same as `text`.
fn saved_forms(text: &str) -> [Vec<u8>; 5] {
    let marked = format!("\u{feff}{text}");
    let windows = marked.replace('\n', "\r\n");
    [
        text.replace('\n', "\r\n").into_bytes(),
        format!("\n{}\n", text.replace('\n', "\n  \n")).into_bytes(),
        windows.encode_utf16().flat_map(u16::to_le_bytes).collect(),
        marked.encode_utf16().flat_map(u16::to_be_bytes).collect(),
        marked.into_bytes(),
    ]
}

#[test]
fn every_saved_form_gives_the_clean_result() {
    let lab = Lab::new(State::default());
    let result = format!("{:#}\n", lab.run(&format!("{RUN} {THOUSAND}"), 0));
    lab.write("clean.json", &result);
    lab.write("file", &result);
    let compared = lab.output("compare clean.json file");
    let workload = "name: Größe \npartitionsPerTopic: 1\nconsumerGroups: false\nmessageSize: 40\nwarmup: 0\n";
    let login = "--user alice --password-file file --sasl-mechanism plain";
    for (text, words, expected) in [
        (workload, format!("run file {THOUSAND}"), "loadgen run Größe"),
        ("open-sesame\n", format!("{RUN} {THOUSAND} {login}"), "SASL_PLAINTEXT"),
        (&result, "compare clean.json file".to_owned(), &compared),
    ] {
        for bytes in saved_forms(text) {
            std::fs::write(lab.dir.join("file"), &bytes).unwrap();
            let output = lab.output(&words);
            assert!(output.contains(expected), "{words}: {output}");
        }
        std::fs::write(lab.dir.join("file"), b"\ncaf\xe9\n").unwrap();
        lab.assert_rejected(&words, "line 2 of file file is not valid UTF-8");
    }
    lab.write("file", "open-sesame \r\n");
    lab.assert_rejected(&format!("{RUN} {THOUSAND} {login}"), "line 1 of file file has a space");
}

#[test]
fn the_address_in_a_client_file_beats_the_current_context() {
    let lab = Lab::new(State::default());
    let address = format!("127.0.0.1:{}", lab.broker.port);
    let other = super::Broker::start(State::default());
    std::fs::create_dir(lab.dir.join("corelog")).unwrap();
    let contexts =
        json!({"current": "prod", "contexts": {"prod": {"bootstrap": [format!("127.0.0.1:{}", other.port)]}}});
    lab.write("corelog/contexts.json", &contexts.to_string());
    lab.write("staging", &format!("bootstrap.servers={address}\n"));
    let output = lab.bare_command(&format!("{RUN} {THOUSAND} --command-config staging")).output().unwrap();
    assert!(String::from_utf8_lossy(&output.stdout).contains(&format!("{address}, 1 broker")), "{output:?}");
}
