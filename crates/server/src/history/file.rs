//! The `history` file. A node writes it at shutdown, and reads it at startup.
//!
//! The file is kept after loading, so a crash loses only the records since the last clean shutdown.
//! The file is optional, and is ignored if it is damaged. Its first item is a [`FileHeader`]. One
//! item for each record follows. The times in the records are lease times.

use leasehold_api::kind_from_wire;
use leasehold_api::pb::admin::v1 as pb;
use leasehold_disk::{Disk, DiskFault, read_items, replace_items};
use leasehold_limits::FairLog;
use leasehold_types::{BadField, FencingToken, LeaseTime, Revision};
use prost::Message;

use super::calendar::Range;
use super::{History, Names, Record, push_bounded};

const FILE: &str = "history";

#[derive(Clone, PartialEq, Message)]
struct FileHeader {
    /// The incarnation of the node that wrote the file.
    #[prost(uint64, tag = 1)]
    incarnation: u64,
    #[prost(uint64, tag = 2)]
    revision: u64,
    #[prost(message, repeated, tag = 3)]
    calendar: Vec<Range>,
    /// Unlike in a response, `until_ms` and the gaps with `leases_missing` are in lease time.
    #[prost(message, required, tag = 4)]
    history: pb::HistoryResponse,
    /// For each resource group, its label and the end time of its last dropped record.
    #[prost(btree_map = "string, uint64", tag = 5)]
    dropped: std::collections::BTreeMap<String, u64>,
}

impl History {
    /// Blocks until the file is durable.
    pub(crate) fn save(&self, disk: &dyn Disk, incarnation: u64) -> Result<(), DiskFault> {
        let view = self.view();
        let (state, labels) = (&view.state, self.monitor.prefixes.labels());
        let mut records: Vec<_> = state.rings.iter().flat_map(FairLog::iter).collect();
        // Sorts the records of all resource groups together, because the groups may be configured
        // differently after a restart.
        records.sort_by_key(|record| record.ended);
        let missing = state.missing.iter();
        let missing = missing.map(|(from, to)| pb::Gap {
            from_ms: from.0,
            to_ms: to.0,
            leases_missing: true,
        });
        let history = pb::HistoryResponse {
            now_ms: view.to_unix_ms(view.now_ms),
            until_ms: state.reached.1.0,
            gaps: view.downtimes().chain(missing).collect(),
            leaders: view.leaders().collect(),
            slow: view.slow_spans().collect(),
            forced_releases: state.forced.iter().cloned().collect(),
            ..Default::default()
        };
        let mut calendar = Vec::from(state.calendar.0.clone());
        for range in &mut calendar {
            (range.offset_ms, range.opened_ms) = (range.offset_ms + view.step_ms, 0);
        }
        let dropped_ms = |ring: &FairLog<Record>| ring.complete_after_ms("");
        let dropped = state.rings.chunks(2).map(|two| dropped_ms(&two[0]).max(dropped_ms(&two[1])));
        let dropped = labels.map(str::to_owned).zip(dropped).collect();
        let saved =
            FileHeader { incarnation, revision: state.reached.0.0, calendar, history, dropped };
        let records = records.iter().map(|record| record.to_wire(|at| at.0).encode_to_vec());
        replace_items(disk, FILE, [saved.encode_to_vec()].into_iter().chain(records))
    }

    /// Reads the file, if there is one. Call it before the first batch.
    pub(crate) fn load(
        &self,
        disk: &dyn Disk,
        incarnation: u64,
    ) -> Result<(), Box<dyn std::error::Error>> {
        self.state.lock().first = (incarnation > 1).then_some(LeaseTime(0));
        let mut items = read_items(disk, FILE)?;
        let Some(bytes) = items.next().transpose()? else { return Ok(()) };
        let saved = FileHeader::decode(&bytes[..])?;
        let (history, state) = (saved.history, &mut *self.state.lock());
        let latest = saved.dropped.values().max().copied().unwrap_or(0);
        let is_same = self.monitor.prefixes.labels().all(|it| saved.dropped.contains_key(it))
            && saved.dropped.len() == state.rings.len() / 2;
        for (two, label) in state.rings.chunks_mut(2).zip(self.monitor.prefixes.labels()) {
            two[0].mark_incomplete(if is_same { saved.dropped[label] } else { latest });
        }
        let read = items.try_for_each(|item| {
            self.add(state, record(&pb::ClaimRecord::decode(&item?[..])?)?);
            Ok::<_, Box<dyn std::error::Error>>(())
        });
        read.inspect_err(|_| state.rings.iter_mut().for_each(FairLog::clear))?;
        state.reached = (Revision(saved.revision), LeaseTime(history.until_ms));
        state.slow = history.slow.into();
        (state.calendar.0, state.forced) = (saved.calendar.into(), history.forced_releases.into());
        let (missing, downtimes): (Vec<_>, _) =
            history.gaps.into_iter().partition(|gap| gap.leases_missing);
        let missing = missing.iter().map(|gap| (LeaseTime(gap.from_ms), LeaseTime(gap.to_ms)));
        (state.missing, state.downtimes) = (missing.collect(), downtimes.into());
        let (from_ms, to_ms) = (history.now_ms, u64::MAX);
        push_bounded(&mut state.downtimes, pb::Gap { from_ms, to_ms, leases_missing: false });
        state.leaders = history.leaders.into();
        // After a crash, do not report the time since the last clean shutdown as leaderless.
        if saved.incarnation + 1 != incarnation {
            let to_ms = self.started_ms.max(from_ms);
            push_bounded(
                &mut state.leaders,
                pb::LeaderSpan { from_ms, to_ms, ..Default::default() },
            );
        }
        Ok(())
    }
}

fn record(saved: &pb::ClaimRecord) -> Result<Record, BadField> {
    Ok(Record {
        names: Names::new(&saved.resource, &saved.holder, &saved.principal),
        token: FencingToken::from_wire(saved.token)?,
        kind: kind_from_wire(saved.kind, saved.slots)?,
        slot: saved.slot,
        state: saved.state(),
        granted: LeaseTime(saved.since_ms),
        renewed: LeaseTime(saved.renewed_ms),
        ended: LeaseTime(saved.end_ms),
        ttl_ms: saved.ttl_ms as u32,
        lock_delay_ms: saved.lock_delay_ms as u32,
        late_renewal_ms: saved.late_renewal_ms as u32,
        is_revoked: saved.is_revoked,
    })
}

#[cfg(test)]
mod tests {
    use leasehold_api::pb::lease::v1::LeaseKind;

    use super::*;

    #[test]
    fn a_saved_record_keeps_every_field() {
        let saved = pb::ClaimRecord {
            resource: "pool".into(),
            holder: "ann".into(),
            principal: "cn:ann".into(),
            token: 1,
            kind: LeaseKind::Slot.into(),
            slot: Some(2),
            slots: 3,
            state: pb::ClaimState::Expired.into(),
            since_ms: 4,
            renewed_ms: 5,
            end_ms: 6,
            ttl_ms: 7,
            lock_delay_ms: 8,
            late_renewal_ms: 9,
            note: String::new(),
            is_revoked: true,
            is_disconnected: false,
        };
        assert_eq!(record(&saved).expect("a valid record").to_wire(|at| at.0), saved);
    }
}
