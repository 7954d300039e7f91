//! Symmetry reduction: states that differ only by a permutation of broker ids have the same hash.

use std::hash::{Hash, Hasher};

use super::spec::*;

const PERMUTATIONS: [[usize; N]; 6] = [[0, 1, 2], [0, 2, 1], [1, 0, 2], [1, 2, 0], [2, 0, 1], [2, 1, 0]];

struct Mix(u64);
impl Mix {
    fn put(&mut self, w: u64) {
        let x = (self.0 ^ w).wrapping_mul(0x9E37_79B9_7F4A_7C15);
        self.0 = (x ^ (x >> 29)).rotate_left(23);
    }
    fn bytes(&mut self, b: &[u8]) {
        let mut w = 0u64;
        for chunk in b.chunks(8) {
            for &x in chunk {
                w = w << 8 | x as u64;
            }
            self.put(w);
            w = 0;
        }
    }
}

impl State {
    fn digest(&self, p: &[usize; N]) -> u64 {
        // `p[i]` is the broker that gets id `i`.
        let mut name = [0u8; 8];
        for i in 0..N {
            name[p[i]] = i as u8;
        }
        name[NONE as usize] = NONE;
        let mask = |m: Mask| (0..N).fold(0u8, |a, i| a | ((m >> p[i]) & 1) << i);
        let mut h = Mix(0x1234_5678);
        for m in &self.metadata[..self.versions as usize] {
            h.bytes(&[
                name[m.leader as usize],
                m.leader_epoch,
                m.partition_epoch,
                mask(m.isr),
                mask(m.elr),
                mask(m.fenced),
                mask(m.replicas),
                m.min,
            ]);
            h.bytes(&[m.unclean, m.incarnation[p[0]], m.incarnation[p[1]], m.incarnation[p[2]]]);
            h.bytes(&[mask(m.adding), mask(m.removing), m.keeps_min as u8]);
        }
        for i in 0..N {
            let r = &self.replica[p[i]];
            h.bytes(&[r.incarnation, r.applied, r.role as u8, r.epoch, r.len, r.disk_len, r.durable, r.matched]);
            h.bytes(&[r.log[0], r.log[1], r.log[2], r.log[3], r.disk[0], r.disk[1], r.disk[2], r.disk[3]]);
            let add = if r.request == 0 { 0 } else { name[r.request_add as usize] };
            h.bytes(&[r.hw, r.lost as u8, r.start, r.acked[p[0]], r.acked[p[1]], r.acked[p[2]], mask(r.request), add]);
            h.bytes(&[
                r.request_incarnation,
                mask(r.proposed),
                r.unclean_epoch,
                r.hole,
                mask(r.joining),
                r.degrade_min,
            ]);
        }
        let mut q = self.parked.map(|m| {
            m.map(|m| match m {
                Msg::Append { to, epoch, unclean, base, prev, record, hw } => {
                    Msg::Append { to: name[to as usize], epoch, unclean, base, prev, record, hw }
                }
                Msg::Ack { from, epoch, incarnation, end } => {
                    Msg::Ack { from: name[from as usize], epoch, incarnation, end }
                }
                Msg::Alter { from, epoch, pepoch, isr, add, incarnation, degrade_min } => Msg::Alter {
                    from: name[from as usize],
                    epoch,
                    pepoch,
                    isr: mask(isr),
                    add: name[add as usize],
                    incarnation,
                    degrade_min,
                },
                Msg::Truncate { to, epoch, end } => Msg::Truncate { to: name[to as usize], epoch, end },
            })
        });
        q.sort();
        for m in q {
            match m {
                None => h.put(0),
                Some(Msg::Append { to, epoch, unclean, base, prev, record, hw }) => {
                    h.bytes(&[1, to, epoch, base, prev, record, hw, unclean])
                }
                Some(Msg::Ack { from, epoch, incarnation, end }) => h.bytes(&[2, from, epoch, incarnation, end]),
                Some(Msg::Alter { from, epoch, pepoch, isr, add, incarnation, degrade_min }) => {
                    h.bytes(&[3, from, epoch, pepoch, isr, add, incarnation, degrade_min])
                }
                Some(Msg::Truncate { to, epoch, end }) => h.bytes(&[4, to, epoch, end]),
            }
        }
        h.bytes(&[self.next_id, self.reboots, self.losses, self.committed_len, self.violation]);
        h.bytes(&self.committed);
        h.bytes(&self.committed_epoch);
        h.bytes(&self.past);
        h.bytes(&[
            self.unclean_at,
            self.avoidable as u8,
            self.era,
            self.past_len,
            self.corruptions,
            self.power_lost as u8 | (self.due as u8) << 1 | (self.unfinished as u8) << 2,
            mask(self.dead),
            mask(self.cold) | mask(self.unrevoked) << N,
        ]);
        h.0
    }
}

impl Hash for State {
    fn hash<S: Hasher>(&self, out: &mut S) {
        let d = PERMUTATIONS.iter().map(|p| self.digest(p)).min().unwrap();
        out.write_u64(d);
    }
}
