//! Holders of old and new tokens read and write one resource at the same moment. The history
//! checker verifies the responses.

use std::sync::Arc;

use leasehold_client::StoreClient;
use leasehold_history::{History, Recorder, check};
use leasehold_net::Tokio;
use leasehold_testkit::clients::{Journal, JournalFile, Racer, race, raced_reads, read_journal};
use leasehold_types::FencingToken;

use crate::support::{config, start, temporary};

/// The test continues until this many reads have raced with a write.
const RACED_READS: u64 = 50;

#[tokio::test]
async fn calls_with_old_and_new_tokens_take_effect_in_the_order_of_their_tokens() {
    let dir = temporary();
    let store = start(config(&dir)).await;
    let client = StoreClient::new(&store.address).unwrap();
    let path = dir.path().join("journal");
    let file = JournalFile(Recorder::create(&path).unwrap());
    let journal = Journal::new(Arc::new(file), Arc::new(Tokio), "racers");
    let mut random = fastrand::Rng::with_seed(0);
    let mut tokens = (1..).filter_map(FencingToken::new);
    for races in 1.. {
        let racers = tokens.by_ref().take(4).map(|token| Racer::new(client.clone(), token));
        race(&mut racers.collect::<Vec<_>>(), &journal, &mut random).await.unwrap();
        if races % 50 == 0 {
            let records = read_journal(&path).unwrap();
            let raced = raced_reads(&records);
            let report = check(&History::from_records(records));
            assert!(report.is_clean(), "{report}");
            if raced >= RACED_READS {
                break;
            }
            assert!(races < 3_000, "only {raced} reads have raced with a write");
        }
    }
    drop(client);
    store.stop().await.unwrap();
}
