//! A stand-in for the quorum: an active controller whose records commit immediately.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use engine_control::controller::sessions::{Admission, SessionTiming, Sessions};
use engine_control::controller::{Controller, ControllerReply, ControllerRequest, Decision, MetadataLimits};
use engine_metadata::features::CORELOG_VERSION;
use engine_metadata::records::encode_all;
use engine_metadata::{MetadataImage, MetadataRecord, Settings};
use engine_runtime::io::Instant;
use engine_runtime::io::YieldBudget;
use engine_runtime::version::Version;
use futures_lite::future::block_on;

use super::net::{CONTROLLER, Content, Envelope, Net};

pub(super) struct Quorum {
    controller: Controller,
    sessions: Sessions,
    /// The nonce last sent to all brokers.
    announced: Option<u64>,
    /// Number of committed metadata entries.
    pub entries: u64,
    limits: MetadataLimits,
    /// The time between two entries of one failover.
    entry_interval: Duration,
    /// When the next entry is due, while a failover is unfinished.
    pub next_entry_at: Option<Instant>,
}

impl Quorum {
    pub(super) fn new(net: &mut Net) -> Quorum {
        let mut controller =
            Controller::new(Settings::new(CONTROLLER, BTreeMap::new()).expect("the default settings are valid"));
        let version = MetadataRecord::Feature { name: CORELOG_VERSION.into(), level: Version::OLDEST_RUNNING.level() };
        controller.apply(&[version], controller.image().offset).expect("a feature applies to an empty image");
        let sessions = Sessions::new(net.now, SessionTiming::default());
        let (limits, entry_interval, next_entry_at) = (MetadataLimits::NONE, Duration::ZERO, None);
        let mut quorum =
            Quorum { controller, sessions, announced: None, entries: 0, limits, entry_interval, next_entry_at };
        quorum.fail_over(net, false);
        quorum
    }

    /// Makes each entry change only one partition, and a failover wait for `entry_interval` between two entries.
    pub(super) fn split_changes(&mut self, entry_interval: Duration) {
        (self.limits.entry_bytes, self.entry_interval) = (1, entry_interval);
        self.controller.set_limits(self.limits);
    }

    pub(super) fn image(&self) -> &Arc<MetadataImage> {
        self.controller.image()
    }

    /// Fails over to a voter with the same session state or, if `has_just_started`, to one restored from a snapshot.
    pub(super) fn fail_over(&mut self, net: &mut Net, has_just_started: bool) {
        self.sessions.resign();
        self.next_entry_at = None;
        if has_just_started {
            let image = self.image().clone();
            self.controller =
                Controller::new(Settings::new(CONTROLLER, BTreeMap::new()).expect("the default settings are valid"));
            self.controller.apply(&image.to_records(), image.offset).expect("the snapshot applies to an empty image");
            self.controller.set_limits(self.limits);
            assert_eq!(*self.image(), image);
            self.sessions = Sessions::new(net.now, SessionTiming::default());
        }
        self.sessions.activate(net.now, self.controller.image(), net.rng.below(u64::MAX));
    }

    pub(super) fn nonce(&self) -> Option<u64> {
        self.sessions.nonce()
    }

    pub(super) fn on_refused(&mut self, broker: i32) {
        let image = self.controller.image();
        self.sessions.on_connection_refused(image, broker, image.incarnation(broker).unwrap_or_default());
    }

    /// Handles a request and applies the resulting records after encoding and decoding them. Returns `None` if
    /// the request needs another entry.
    pub(super) fn decide(&mut self, request: &ControllerRequest, net: &mut Net) -> Option<ControllerReply> {
        let random = &mut || net.rng.below(u64::MAX);
        let Decision { records, reply, after, .. } =
            block_on(self.controller.handle(request, random, &YieldBudget::default()));
        if !records.is_empty() {
            let read = MetadataRecord::decode_all(encode_all(&records)).expect("encoded records decode");
            self.controller
                .apply(&read, self.image().offset + read.len() as i64)
                .expect("the records apply to the current image");
            // A partition's successor is decoded as a record of its own, so only the effects are equal.
            assert_eq!(self.image().to_records(), after.image().to_records());
            self.entries += 1;
            self.image().brokers.keys().for_each(|id| net.send(CONTROLLER, *id, Content::Image(self.image().clone())));
        }
        reply
    }

    pub(super) fn receive(&mut self, Envelope { from, content, .. }: Envelope, net: &mut Net) {
        let image = self.image().clone();
        match content {
            Content::Heartbeat(heartbeat, sent) => {
                self.sessions.on_heartbeat(net.now, &image, heartbeat);
                let is_alive = !image.is_fenced(from) && image.incarnation(from) == Some(heartbeat.incarnation);
                let nonce = self.sessions.nonce().expect("the controller is active");
                net.send(CONTROLLER, from, Content::Nonce(nonce, is_alive.then_some(sent)));
                net.send(CONTROLLER, from, Content::Image(image));
            }
            Content::Register(registration, echo) => {
                if self.sessions.admit(net.now, &image, &registration, echo) == Admission::Accept {
                    self.decide(&ControllerRequest::JoinCluster(*registration), net);
                }
            }
            Content::Alter(id, change) => {
                let reply = self.decide(&ControllerRequest::AlterPartitions(vec![(id, change.clone())]), net);
                if reply != Some(ControllerReply::AlterPartitions(vec![Ok(())])) {
                    net.send(CONTROLLER, from, Content::AlterRejected(id, change));
                }
            }
            _ => unreachable!("the controller received a message meant for brokers"),
        }
    }

    pub(super) fn tick(&mut self, net: &mut Net) {
        self.next_entry_at.take_if(|at| *at <= net.now);
        while self.next_entry_at.is_none()
            && let Some(request) = self.sessions.poll(net.now, self.controller.image())
        {
            match self.decide(&request, net) {
                Some(ControllerReply::Pending(Ok(pending))) => self.sessions.on_pending(pending),
                Some(reply) => unreachable!("{request:?}: {reply:?}"),
                None => {
                    self.sessions.on_unfinished(self.controller.image());
                    self.next_entry_at = Some(net.now + self.entry_interval);
                }
            }
        }
        self.sessions.compensate_for_pause(net.now);
        let nonce = self.sessions.nonce().expect("the controller is active");
        if self.announced.replace(nonce) != Some(nonce) {
            self.image().brokers.keys().for_each(|id| net.send(CONTROLLER, *id, Content::Nonce(nonce, None)));
        }
    }
}
