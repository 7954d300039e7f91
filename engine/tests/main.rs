//! The integration tests of the engine. They share one binary, so that their generic code is compiled once.

mod cluster;
mod node;
mod rng;
