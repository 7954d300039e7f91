//! Differential tests of the wire codec against the `kafka-protocol` crate (the oracle).
//!
//! For every request and response in every version, this codec encodes random messages. The oracle must decode and
//! re-encode them to identical bytes, which detects errors in the schema. This codec must also decode them back to the
//! original, which detects fields that its encoder or decoder omits. The random message generators are derived from the
//! schema.
//!
//! The oracle follows Kafka with a delay. APIs and versions that it does not know get only the round trip here;
//! `scripts/interop` exchanges them with Kafka's Java classes.

use bytes::{Bytes, BytesMut};
use kafka_protocol::messages::ApiKey as OracleKey;
use wire::protocol::{ApiKey, Blob, Records, Str, Uuid};
use wire::protocol::{DecodeError, Decoder, Encoder, Message, Request};

include!(concat!(env!("OUT_DIR"), "/arbitrary.rs"));

/// Random messages per API, version and direction.
const ROUNDS: u64 = 24;

/// Generates a random message. Fields that are absent from `version` keep their defaults.
trait Arbitrary: Sized {
    fn arbitrary(r: &mut Random, version: i16) -> Self;
}

/// A SplitMix64 generator. Failures print the seed, so they can be reproduced.
struct Random(u64);

impl Random {
    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    fn below(&mut self, bound: usize) -> usize {
        (self.next() % bound as u64) as usize
    }

    /// Returns a value of random bit width, so that small numbers, −1 and extremes all occur.
    fn bits(&mut self) -> u64 {
        match self.below(8) {
            0 => 0,
            1 => u64::MAX,
            _ => self.next() >> self.below(64),
        }
    }

    fn null(&mut self) -> bool {
        self.below(4) == 0
    }

    fn bool(&mut self) -> bool {
        self.below(2) == 1
    }

    fn i8(&mut self) -> i8 {
        self.bits() as i8
    }

    fn i16(&mut self) -> i16 {
        self.bits() as i16
    }

    fn u16(&mut self) -> u16 {
        self.bits() as u16
    }

    fn i32(&mut self) -> i32 {
        self.bits() as i32
    }

    fn i64(&mut self) -> i64 {
        self.bits() as i64
    }

    fn f64(&mut self) -> f64 {
        f64::from(self.i32()) / 8.0
    }

    fn uuid(&mut self) -> Uuid {
        let high = u128::from(self.bits());
        Uuid((high << 64 | u128::from(self.bits())).to_be_bytes())
    }

    /// Empty, short, or long enough for a length varint of two bytes; with characters of one, two
    /// and four bytes.
    fn string(&mut self) -> Str<'static> {
        let length = [0, 1, 5, 60][self.below(4)];
        let alphabet = ['a', 'Z', '-', '\0', 'é', '😀'];
        let letters = (0..length).map(|_| alphabet[self.below(6)]);
        letters.collect::<String>().into()
    }

    fn bytes(&mut self) -> Blob<'static> {
        let length = [0, 1, 3, 200][self.below(4)];
        Vec::from_iter((0..length).map(|_| self.next() as u8)).into()
    }

    fn records(&mut self) -> Records<'static> {
        let pieces = self.below(4);
        Records::Chunks((0..pieces).map(|_| self.bytes().into_owned().into()).collect())
    }

    fn array<T>(&mut self, mut element: impl FnMut(&mut Self) -> T) -> Vec<T> {
        let length = self.below(3);
        (0..length).map(|_| element(self)).collect()
    }
}

/// Describes a test case in enough detail to reproduce it.
fn case(name: &str, version: i16, seed: u64) -> String {
    format!("{name} version {version} seed {seed}")
}

/// Encodes a message, asserts that it decodes to the original, and returns the bytes.
macro_rules! round_trip {
    ($type:ident, $message:expr, $version:expr, $case:expr) => {{
        let mut e = Encoder::new();
        $message.encode(&mut e, $version);
        let bytes = e.finish_contiguous().unwrap_or_else(|e| panic!("{}: {e}", $case));
        {
            let mut d = Decoder::new(&bytes);
            let decoded_again = $type::decode(&mut d, $version);
            assert_eq!(decoded_again.as_ref(), Ok(&$message), "{}", $case);
            assert_eq!(d.finish(), Ok(()), "{}", $case);
        }
        bytes
    }};
}

macro_rules! through_oracle {
    ($name:ident, $kind:ident) => {
        /// Decodes `ours` with the oracle and returns the oracle's re-encoding.
        fn $name(api: OracleKey, ours: &Bytes, version: i16, tried: &str) -> Bytes {
            let mut input = ours.clone();
            let message = kafka_protocol::messages::$kind::decode(api, &mut input, version)
                .unwrap_or_else(|e| panic!("{tried}: the oracle failed to decode the message: {e:#}"));
            assert!(input.is_empty(), "{tried}: the oracle left {} bytes unread", input.len());
            let mut output = BytesMut::new();
            let written = message.encode(&mut output, version);
            written.unwrap_or_else(|e| panic!("{tried}: the oracle failed to encode the message: {e:#}"));
            output.freeze()
        }
    };
}

through_oracle!(request_through_oracle, RequestKind);
through_oracle!(response_through_oracle, ResponseKind);

/// The minimum number of versions, over all APIs, that the oracle must know. Detects an oracle that is skipped by
/// mistake.
const MIN_COMPARED_VERSIONS: usize = 264;

/// Returns the oracle's key for `key`, if the oracle knows this version of the API.
fn oracle_for(key: ApiKey, version: i16) -> Option<OracleKey> {
    let oracle = OracleKey::try_from(key.code()).ok()?;
    assert_eq!(format!("{oracle:?}"), key.name(), "the name of API {}", key.code());
    // The oracle's `valid_versions` includes versions for which it has only the response.
    let probe = kafka_protocol::messages::RequestKind::decode(oracle, &mut Bytes::new(), version);
    let is_unknown = probe.is_err_and(|error| format!("{error:#}").contains("version not supported"));
    (!is_unknown).then_some(oracle)
}

macro_rules! compare_with_oracle {
    ($($api:ident $request:ident $response:ident,)*) => {
        #[test]
        fn every_request_and_response_is_as_the_oracle_has_it() {
            let mut compared = 0;
            $({
                use wire::protocol::messages::{$request, $response};
                assert_eq!($request::API_KEY.name(), stringify!($api));
                assert_eq!(<$request as Message>::VERSIONS, $request::API_KEY.versions());
                assert_eq!(<$response as Message>::VERSIONS, $request::API_KEY.versions());
                // A function for each API: one for all of them would be slow to compile.
                fn compare(version: i16, seed: u64) {
                    let (r, oracle) = (&mut Random(seed), oracle_for($request::API_KEY, version));
                    let tried = case(stringify!($request), version, seed);
                    let message = $request::arbitrary(r, version);
                    let ours = round_trip!($request, message, version, tried);
                    if let Some(oracle) = oracle {
                        let theirs = request_through_oracle(oracle, &ours, version, &tried);
                        assert_eq!(ours, theirs, "{tried}: {message:?}");
                    }

                    let tried = case(stringify!($response), version, seed);
                    let message = $response::arbitrary(r, version);
                    let ours = round_trip!($response, message, version, tried);
                    if let Some(oracle) = oracle {
                        let theirs = response_through_oracle(oracle, &ours, version, &tried);
                        assert_eq!(ours, theirs, "{tried}: {message:?}");
                    }
                }
                for version in $request::API_KEY.versions() {
                    (0..ROUNDS).for_each(|seed| compare(version, seed));
                    compared += usize::from(oracle_for($request::API_KEY, version).is_some());
                }
            })*
            assert!(compared >= MIN_COMPARED_VERSIONS, "only {compared} versions were compared");
        }

        #[test]
        fn headers_are_of_the_oracles_versions() {
            $({
                use wire::protocol::messages::$request;
                let key = $request::API_KEY;
                for version in key.versions() {
                    let Some(oracle) = oracle_for(key, version) else { continue };
                    let request = oracle.request_header_version(version);
                    assert_eq!(key.request_header_version(version), request, "{key:?} {version}");
                    let response = oracle.response_header_version(version);
                    assert_eq!(key.response_header_version(version), response, "{key:?} {version}");
                }
            })*
        }
    };
}

every_api!(compare_with_oracle);

macro_rules! read_back_data {
    ($($data:ident,)*) => {
        #[test]
        fn data_in_records_reads_back_as_written() {
            $({
                use wire::protocol::data::$data;
                for version in <$data as Message>::VERSIONS {
                    for seed in 0..ROUNDS {
                        let tried = case(stringify!($data), version, seed);
                        let message = $data::arbitrary(&mut Random(seed), version);
                        let _ = round_trip!($data, message, version, tried);
                    }
                }
            })*
        }
    };
}

every_data!(read_back_data);

/// Checks that truncated prefixes of a valid message fail to decode, and that random mutations do not panic.
fn check_corrupted(mut bytes: Vec<u8>, r: &mut Random, decodes: impl Fn(&[u8]) -> bool) {
    for len in 0..bytes.len().min(64) {
        assert!(!decodes(&bytes[..len]), "a message truncated to {len} of {} bytes must not decode", bytes.len());
    }
    for _ in 0..32.min(bytes.len()) {
        let index = r.below(bytes.len());
        bytes[index] = r.bits() as u8;
        decodes(&bytes);
    }
}

macro_rules! corrupt_all {
    ($($api:ident $request:ident $response:ident,)*) => {
        /// Decoding a mutated message never panics, and decoding a truncated message always fails.
        #[test]
        fn corrupt_messages_never_panic() {
            $({
                use wire::protocol::messages::{$request, $response};
                fn corrupted(version: i16, seed: u64) {
                    let r = &mut Random(seed);
                    let mut e = Encoder::new();
                    $request::arbitrary(r, version).encode(&mut e, version);
                    let bytes = e.finish_contiguous().expect("the request must encode");
                    check_corrupted(bytes.into(), r, |bytes| {
                        $request::decode(&mut Decoder::new(bytes), version).is_ok()
                    });
                    let mut e = Encoder::new();
                    $response::arbitrary(r, version).encode(&mut e, version);
                    let bytes = e.finish_contiguous().expect("the response must encode");
                    check_corrupted(bytes.into(), r, |bytes| {
                        $response::decode(&mut Decoder::new(bytes), version).is_ok()
                    });
                }
                for version in $request::API_KEY.versions() {
                    (0..ROUNDS).for_each(|seed| corrupted(version, seed));
                }
            })*
        }
    };
}

every_api!(corrupt_all);

macro_rules! compare_data_with_oracle {
    ($($test:ident $data:ident,)*) => {
        $(
            #[test]
            fn $test() {
                use wire::protocol::data::$data;
                use kafka_protocol::protocol::{Decodable, Encodable};
                for version in <$data as Message>::VERSIONS {
                    for seed in 0..ROUNDS {
                        let tried = case(stringify!($data), version, seed);
                        let message = $data::arbitrary(&mut Random(seed), version);
                        let ours = round_trip!($data, message, version, tried);
                        let mut input = ours.clone();
                        let read = kafka_protocol::messages::$data::decode(&mut input, version);
                        let mut theirs = BytesMut::new();
                        read.expect(&tried).encode(&mut theirs, version).expect(&tried);
                        assert_eq!(ours, theirs, "{tried}: {message:?}");
                    }
                }
            }
        )*
    };
}

compare_data_with_oracle!(
    subscriptions_are_as_the_oracle_has_them ConsumerProtocolSubscription,
    assignments_are_as_the_oracle_has_them ConsumerProtocolAssignment,
    transaction_markers_are_as_the_oracle_has_them EndTxnMarker,
);

#[test]
fn a_message_outlives_its_frame_once_it_is_static() {
    use wire::protocol::IntoStatic;
    use wire::protocol::messages::ProduceRequest;
    for seed in 0..ROUNDS {
        let message = ProduceRequest::arbitrary(&mut Random(seed), 13);
        let kept: ProduceRequest<'static> = {
            let frame = round_trip!(ProduceRequest, message, 13, seed);
            let read = ProduceRequest::decode(&mut Decoder::new(&frame), 13);
            read.expect("the frame was already decoded once").into_static()
        };
        assert_eq!(kept, message);
    }
}

/// Topic names borrow from the frame, and records do, so that a producer's bytes are not copied.
#[test]
fn decoding_copies_neither_strings_nor_records() {
    use std::borrow::Cow;
    use wire::protocol::messages::ProduceRequest;
    let mut message = ProduceRequest::arbitrary(&mut Random(0), 3);
    while message.topic_data.iter().all(|topic| topic.partition_data.is_empty()) {
        message = ProduceRequest::arbitrary(&mut Random(message.timeout_ms as u64 + 1), 3);
    }
    let frame = round_trip!(ProduceRequest, message, 3, "borrowing");
    let read = ProduceRequest::decode(&mut Decoder::new(&frame), 3).expect("the frame was already decoded once");
    for topic in &read.topic_data {
        assert!(matches!(topic.name, Cow::Borrowed(_)));
        for records in topic.partition_data.iter().filter_map(|p| p.records.as_ref()) {
            let Records::Borrowed(bytes) = records else { panic!("records were copied") };
            assert_eq!(frame.slice_ref(bytes), bytes[..]);
        }
    }
}

#[test]
fn huge_declared_array_length_is_rejected() {
    use wire::protocol::messages::ProduceRequest;
    // A null transactional id, acks, a timeout, and an array length with no elements after it.
    let bytes = [0xff, 0xff, 0, 1, 0, 0, 0, 100, 0x7f, 0xff, 0xff, 0xff];
    let read = ProduceRequest::decode(&mut Decoder::new(&bytes), 8);
    let claimed = i32::MAX as usize;
    assert_eq!(read, Err(DecodeError::ArrayTooLong { claimed, remaining: 0 }));
    let unknown = DecodeError::UnsupportedVersion { name: "ProduceRequest", version: 2 };
    assert_eq!(ProduceRequest::decode(&mut Decoder::new(&bytes), 2), Err(unknown));
}
