//! The control plane: the controller's decisions, and the Raft quorum that commits them.
//!
//! This crate must not know logs, shards or coordinators. Its decisions reach them only as metadata images.
//!
//! Start from [`controller::Controller`], which turns a [`controller::ControllerRequest`] into metadata records without
//! I/O. [`quorum::member::Member`] is a node's part in the quorum, and runs the controller.

#[macro_use(planted)]
extern crate engine_runtime;

pub mod controller;
pub mod quorum;
