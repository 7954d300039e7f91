//! Kafka API keys, their supported versions, and their header versions.
//!
//! The table is generated from `api.schema`, and lists the APIs that an Apache Kafka 4.4 broker serves to clients.
//! The server decides which of them to advertise.

use std::ops::RangeInclusive;

use super::decoder::{DecodeError, Decoder};
use super::message::{Message, messages};

include!(concat!(env!("OUT_DIR"), "/api_key.rs"));

struct ApiInfo {
    name: &'static str,
    min: i16,
    max: i16,
    /// The first flexible version; `i16::MAX` if there is none.
    flexible: i16,
}

impl ApiKey {
    /// Returns the API with the numeric `key`, or `None` if the key is unknown.
    pub fn from_code(key: i16) -> Option<ApiKey> {
        let index = *INDEX_BY_KEY.get(usize::try_from(key).ok()?)?;
        ApiKey::ALL.get(usize::from(index)).copied()
    }

    /// Returns the numeric API key used in request headers.
    pub fn code(self) -> i16 {
        self as i16
    }

    /// Returns false for Corelog's own APIs, which have keys from 2000 and are not advertised.
    pub fn is_kafka(self) -> bool {
        self.code() < 2000
    }

    fn info(self) -> &'static ApiInfo {
        let key = usize::try_from(self.code()).expect("API keys are never negative");
        &INFO[usize::from(INDEX_BY_KEY[key])]
    }

    /// Kafka's name of the API.
    pub fn name(self) -> &'static str {
        self.info().name
    }

    /// Returns the versions of this API that this crate can decode and encode.
    pub fn versions(self) -> RangeInclusive<i16> {
        self.info().min..=self.info().max
    }

    /// Returns the versions to list in an ApiVersions response. These equal [`ApiKey::versions`] except for Produce,
    /// whose versions 0 to 2 are advertised but not supported: without them librdkafka disables compression
    /// (KAFKA-18659).
    pub fn advertised_versions(self) -> RangeInclusive<i16> {
        match self {
            ApiKey::Produce => 0..=self.info().max,
            _ => self.versions(),
        }
    }

    /// Returns the total number of array elements in the request `body`, without allocating memory.
    ///
    /// # Errors
    /// If the request is malformed, or has more than `max` elements.
    pub fn count_elements(self, version: i16, body: &[u8], max: usize) -> Result<usize, DecodeError> {
        Decoder::count_elements(body, max, |decoder| self.decode_request(decoder, version))
    }

    /// Whether the version has compact lengths and tagged fields (KIP-482).
    pub(crate) fn is_flexible(self, version: i16) -> bool {
        version >= self.info().flexible
    }

    /// The version of the request header: 2 where the request is flexible, else 1.
    pub fn request_header_version(self, version: i16) -> i16 {
        if self.is_flexible(version) { 2 } else { 1 }
    }

    /// Returns the response header version: 1 for flexible versions, otherwise 0. ApiVersions always uses 0, because
    /// the client parses it before knowing which versions the broker supports.
    pub fn response_header_version(self, version: i16) -> i16 {
        i16::from(self != ApiKey::ApiVersions && self.is_flexible(version))
    }
}

impl TryFrom<i16> for ApiKey {
    type Error = DecodeError;

    fn try_from(key: i16) -> Result<Self, DecodeError> {
        ApiKey::from_code(key).ok_or(DecodeError::UnknownApiKey(key))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn api_keys_round_trip() {
        for key in i16::MIN..=i16::MAX {
            if let Some(api) = ApiKey::from_code(key) {
                assert_eq!(api.code(), key);
            }
        }
        assert_eq!(ApiKey::from_code(92), Some(ApiKey::DeleteShareGroupOffsets));
        for absent in [-1, 4, 52, 93, 999] {
            assert_eq!(ApiKey::try_from(absent), Err(DecodeError::UnknownApiKey(absent)));
        }
        assert_eq!(ApiKey::Fetch.name(), "Fetch");
        assert_eq!(ApiKey::Produce.versions(), 3..=13);
        assert_eq!(ApiKey::Produce.advertised_versions(), 0..=13);
    }

    #[test]
    fn elements_of_nested_arrays_are_counted() {
        let topic = [&[0, 1, b't', 0, 0, 0, 2][..], &[0; 8]].concat();
        let body = [&[0, 1, b'g', 0, 0, 0, 2][..], &topic, &topic].concat();
        assert_eq!(ApiKey::OffsetDelete.count_elements(0, &body, 6), Ok(6));
        assert_eq!(ApiKey::OffsetDelete.count_elements(0, &body, 5), Err(DecodeError::TooManyElements));
    }

    #[test]
    fn unstable_versions_are_off() {
        assert_eq!(ApiKey::InitProducerId.versions(), 0..=5);
    }

    #[test]
    fn headers_follow_the_version() {
        assert_eq!(ApiKey::Metadata.request_header_version(8), 1);
        assert_eq!(ApiKey::Metadata.request_header_version(9), 2);
        assert_eq!(ApiKey::Metadata.response_header_version(9), 1);
        assert_eq!(ApiKey::ApiVersions.request_header_version(3), 2);
        assert_eq!(ApiKey::ApiVersions.response_header_version(4), 0);
        assert_eq!(ApiKey::SaslHandshake.request_header_version(1), 1);
    }
}
