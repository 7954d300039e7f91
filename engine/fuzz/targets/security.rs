//! Fuzzes the security parsers that handle input from unauthenticated clients and operators. No input may panic, and
//! only the correct password may authenticate.
#![no_main]

use std::sync::LazyLock;

use corelog_broker::security::jaas::{JaasSources, LoginModule};
use corelog_broker::security::principal::MappingRules;
use corelog_broker::security::sasl::{Exchange, Sasl, SaslContext, SaslStep};
use corelog_broker::security::scope::Scope;
use corelog_broker::security::stores::{Store, Stores};
use corelog_broker::security::tls::CertificateInfo;
use engine_metadata::image::MetadataImage;
use libfuzzer_sys::fuzz_target;

static SASL: LazyLock<Sasl> = LazyLock::new(|| {
    let configs = [
        ("sasl.enabled.mechanisms", "PLAIN,SCRAM-SHA-256,SCRAM-SHA-512,OAUTHBEARER"),
        ("sasl.jaas.config", "PlainLoginModule required user_a=b;"),
        ("sasl.oauthbearer.jwks.endpoint.url", "https://never.invalid/"),
        ("sasl.oauthbearer.allow.unverified.audience", "true"),
        ("sasl.oauthbearer.allow.unverified.issuer", "true"),
    ];
    let configs = configs.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
    Sasl::new(&Scope::global(&configs), JaasSources::default()).expect("the SASL configuration must be valid")
});

// The first byte selects the parser. A newline separates multiple inputs.
fuzz_target!(init: LazyLock::force(&SASL), |data: &[u8]| {
    let Some((kind, data)) = data.split_first() else { return };
    let text = String::from_utf8_lossy(data);
    let (first, second) = text.split_once('\n').unwrap_or((&text, ""));
    match usize::from(kind % 10) {
        mechanism @ 0..4 => exchange(Exchange::Started(SASL.mechanisms[mechanism].0), data),
        4 => {
            drop(SASL.validator.as_ref().expect("OAUTHBEARER must have a token validator").jwks.load(first.as_bytes()));
            exchange(Exchange::Started(SASL.mechanisms[3].0), second.as_bytes());
        }
        5 => drop(LoginModule::parse(&text)),
        6 if first.len() < 200 => drop(MappingRules::parse(first).map(|rules| rules.user(second))),
        7 => drop(CertificateInfo::parse(&data.into())),
        8 => drop(credentials::properties::parse_config(&text)),
        _ => drop(Stores { keys: Some(Store::new(data)), ..Stores::default() }.certified_key()),
    }
});

fn exchange(mut exchange: Exchange, tokens: &[u8]) {
    let context = SaslContext { image: &MetadataImage::default(), token_key: None, now_ms: 0, random: &|| 0 };
    for token in tokens.split(|byte| *byte == b'\n') {
        let (step, next) = exchange.step(token, &SASL, &context);
        assert!(!matches!(step, SaslStep::Done(..)) || token.ends_with(b"\0a\0b"), "{step:?}");
        let Some(next) = next else { return };
        exchange = next;
    }
}
