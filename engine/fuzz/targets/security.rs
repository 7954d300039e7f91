//! Fuzzes the security parsers that handle input from unauthenticated clients and operators. No input may panic, and
//! only the correct password may authenticate.
#![no_main]

use std::sync::LazyLock;

use corelog::security::principal::Rules;
use corelog::security::sasl::{Exchange, Sasl, Step, World};
use corelog::security::scope::{Scope, jaas_options};
use corelog::security::stores::Stores;
use corelog::security::tls::Names;
use engine::metadata::image::MetadataImage;
use libfuzzer_sys::fuzz_target;

static SASL: LazyLock<Sasl> = LazyLock::new(|| {
    let configs = [
        ("sasl.enabled.mechanisms", "PLAIN,SCRAM-SHA-256,SCRAM-SHA-512,OAUTHBEARER"),
        ("sasl.jaas.config", "PlainLoginModule required user_a=b;"),
        ("sasl.oauthbearer.jwks.endpoint.url", "https://never.invalid/"),
    ];
    Sasl::new(&Scope::global(&configs.map(|(name, value)| (name.to_owned(), value.to_owned())).into())).expect("the SASL configuration must be valid")
});

// The first byte selects the parser. A newline separates multiple inputs.
fuzz_target!(|data: &[u8]| {
    let Some((kind, data)) = data.split_first() else { return };
    let text = String::from_utf8_lossy(data);
    let (first, second) = text.split_once('\n').unwrap_or((&text, ""));
    match usize::from(kind % 10) {
        mechanism @ 0..4 => exchange(Exchange::Begun(SASL.mechanisms[mechanism].0), data),
        4 => {
            drop(SASL.validator.as_ref().expect("OAUTHBEARER must have a token validator").jwks.take(first.as_bytes()));
            exchange(Exchange::Begun(SASL.mechanisms[3].0), second.as_bytes());
        }
        5 => drop(jaas_options(&text)),
        6 if first.len() < 200 => drop(Rules::parse(first).map(|rules| rules.user(second))),
        7 => drop(Names::of(&data.into())),
        8 => drop(corelog::config::properties::parse(data)),
        _ => {
            let configs = [("ssl.keystore.key".to_owned(), text.to_string())].into();
            drop(Stores::read(&Scope::global(&configs)).map(|stores| (stores.chain(), stores.key())));
        }
    }
});

fn exchange(mut exchange: Exchange, tokens: &[u8]) {
    let world = World { image: &MetadataImage::default(), token_key: None, now_ms: 0, random: &|| 0 };
    for token in tokens.split(|byte| *byte == b'\n') {
        let (step, next) = exchange.step(token, &SASL, &world);
        assert!(!matches!(step, Step::Done(..)) || token.ends_with(b"\0a\0b"), "{step:?}");
        let Some(next) = next else { return };
        exchange = next;
    }
}
