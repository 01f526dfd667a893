//! Tests of the write stream of a store, over loopback.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crate::support::*;
use leasehold_api::pb::store::v1 as pb;
use leasehold_api::pb::store::v1::write_stream_response::Result as Answer;
use leasehold_api::{Failure, Problem};
use leasehold_store::Config;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tokio_stream::{Stream, StreamExt};
use tonic::Code;

/// An open write stream.
struct Pipeline {
    requests: mpsc::Sender<pb::WriteStreamRequest>,
    responses: tonic::Streaming<pb::WriteStreamResponse>,
}

async fn pipeline(client: &mut Client) -> Pipeline {
    let (requests, stream) = mpsc::channel(1_000);
    let responses = client.write_stream(ReceiverStream::new(stream)).await.expect("opens");
    Pipeline { requests, responses: responses.into_inner() }
}

impl Pipeline {
    async fn send(&self, attempt: u64, write: Option<pb::WriteRequest>) {
        let request = pb::WriteStreamRequest { attempt, write };
        self.requests.send(request).await.expect("the stream is open");
    }

    async fn answer(&mut self) -> (u64, Result<u64, Problem>) {
        let next = timeout(TIMEOUT, self.responses.next()).await.expect("answers in time");
        let response = next.expect("the stream is open").expect("is no status");
        let result = match response.result.expect("a server of ours says which") {
            Answer::Written(written) => Ok(written.revision),
            Answer::Failed(failed) => Err(Failure::from(failed).problem()),
        };
        (response.attempt, result)
    }
}

/// A stream of many small writes, each in its own HTTP/2 frame. `sent` counts the writes that the
/// connection has taken.
fn flood(
    resource: &'static str,
    writes: u64,
    sent: &Arc<AtomicU64>,
) -> impl Stream<Item = pb::WriteStreamRequest> + Send + 'static {
    let sent = sent.clone();
    tokio_stream::iter(1..=writes).then(move |sequence| {
        sent.store(sequence, Ordering::Relaxed);
        async move {
            // Without this yield, messages that are ready together would share a frame.
            tokio::task::yield_now().await;
            let write = Some(write(resource, 7, sequence, []));
            pb::WriteStreamRequest { attempt: sequence, write }
        }
    })
}

/// Waits until this number of writes was sent.
async fn wait_until_sent(sent: &AtomicU64, writes: u64) {
    timeout(TIMEOUT, async {
        while sent.load(Ordering::Relaxed) < writes {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    })
    .await
    .expect("is sent in time");
}

fn reason(result: &Result<u64, Problem>) -> &str {
    result.as_ref().map_or_else(Problem::reason, |_| "OK")
}

#[tokio::test]
async fn a_stream_processes_writes_in_order_and_stays_open_after_refusals() {
    let dir = temporary();
    let mut store = start(config(&dir)).await;
    let mut pipeline = pipeline(&mut store.client).await;
    let compare = pb::Mutation { expected_version: Some(9), ..put("log", "gone") };
    let scenario = [
        (Some(write("r", 7, 1, [append("log", "1")])), "OK"),
        (Some(write("r", 7, 1, [append("log", "1")])), "OK"),
        (Some(write("r", 6, 1, [append("log", "gone")])), "STALE_TOKEN"),
        (None, "BAD_FIELD"),
        (Some(write("r", 0, 1, [])), "BAD_FIELD"),
        (Some(write("r", 7, 2, [compare])), "VERSION_MISMATCH"),
        (Some(write("r", 7, 3, [append("log", "3")])), "OK"),
        (Some(write("r", 7, 2, [append("log", "gone")])), "STALE_SEQUENCE"),
    ];
    for (attempt, (write, _)) in (100..).zip(&scenario) {
        pipeline.send(attempt, write.clone()).await;
    }
    for (attempt, (_, expected)) in (100..).zip(&scenario) {
        let (answered, result) = pipeline.answer().await;
        assert_eq!((answered, reason(&result)), (attempt, *expected));
        if let Err(Problem::BadField(bad)) = result {
            assert!(bad.field == "write" || bad.field == "write.token", "{bad}");
        }
    }
    let log = store.client.get(get("r", "log")).await.expect("answers").into_inner().entry;
    assert_eq!(log.map(|entry| entry.value), Some("13".into()));
    drop(pipeline);
    store.stop().await.expect("stops");
}

#[tokio::test]
async fn a_batch_is_applied_in_order_and_each_write_has_its_own_result() {
    use pb::write_result::Result::{Failed, Written};
    let dir = temporary();
    let mut store = start(config(&dir)).await;
    let compare = pb::Mutation { expected_version: Some(9), ..put("log", "gone") };
    let mut writes = vec![write("r", 7, 1, [compare]), write("r", 0, 1, [])];
    writes.extend((2..=255).map(|sequence| write("r", 7, sequence, [append("log", "x")])));
    let mut reasons = async |writes| {
        let response = store.client.write_batch(pb::WriteBatchRequest { writes }).await?;
        let reason = |item: pb::WriteResult| match item.result.expect("a result") {
            Written(_) => "OK".to_owned(),
            Failed(failure) => failure.reason,
        };
        Ok(Vec::from_iter(response.into_inner().results.into_iter().map(reason)))
    };
    let first = reasons(writes.clone()).await.expect("answers");
    assert_eq!(first, [&["VERSION_MISMATCH", "BAD_FIELD"], &["OK"; 254][..]].concat());
    let retry = reasons(writes[253..].to_vec()).await.expect("answers");
    assert_eq!(retry, ["STALE_SEQUENCE", "STALE_SEQUENCE", "OK"]);
    let large = pb::WriteRequest { mutations: vec![delete("log"); 501], ..write("r", 7, 999, []) };
    for writes in [Vec::new(), vec![write("r", 8, 1, []); 257], vec![large; 2]] {
        assert_refused(
            &reasons(writes).await.expect_err("refuses"),
            Code::InvalidArgument,
            "BAD_FIELD",
        );
    }
    let log = store.client.get(get("r", "log")).await.expect("answers").into_inner().entry;
    assert_eq!(log.map(|entry| entry.value.len()), Some(254));
    store.stop().await.expect("stops");
}

#[tokio::test]
async fn an_oversized_message_fails_the_stream_after_pending_responses() {
    let dir = temporary();
    let mut store = start(config(&dir)).await;
    let mut pipeline = pipeline(&mut store.client).await;
    pipeline.send(1, Some(write("r", 7, 1, []))).await;
    pipeline.send(2, Some(write("r", 7, 2, [put("k", vec![0; 5 << 20])]))).await;
    assert_eq!(pipeline.answer().await, (1, Ok(1)));
    let end = timeout(TIMEOUT, pipeline.responses.message()).await.expect("ends in time");
    assert_eq!(end.expect_err("says why").code(), Code::OutOfRange);
    drop(pipeline);
    store.stop().await.expect("stops");
}

#[tokio::test]
async fn a_long_pipeline_gets_backpressure_instead_of_queue_full() {
    let dir = temporary();
    let mut store = start(Config { queue_max: 2, ..config(&dir) }).await;
    let mut pipeline = pipeline(&mut store.client).await;
    for sequence in 1..=1_000 {
        pipeline.send(sequence, Some(write("r", 7, sequence, [append("log", "x")]))).await;
    }
    for sequence in 1..=1_000 {
        assert_eq!(pipeline.answer().await, (sequence, Ok(sequence)));
    }
    drop(pipeline);
    store.stop().await.expect("stops");
}

#[tokio::test]
async fn a_burst_of_20000_small_writes_gets_responses_in_order() {
    let dir = temporary();
    let mut store = start(config(&dir)).await;
    let requests = flood("r", 20_000, &Arc::default());
    let answers = store.client.write_stream(requests).await.expect("opens");
    let mut pipeline = Pipeline { requests: mpsc::channel(1).0, responses: answers.into_inner() };
    for sequence in 1..=20_000 {
        assert_eq!(pipeline.answer().await, (sequence, Ok(sequence)));
    }
    let end = timeout(TIMEOUT, pipeline.responses.next()).await.expect("ends in time");
    assert!(end.is_none(), "the stream ends without an error: {end:?}");
    drop(pipeline);
    store.stop().await.expect("stops");
}

#[tokio::test]
async fn unread_streams_do_not_block_other_streams_on_their_connection() {
    const STREAMS: usize = 8;
    // More writes than the store accepts while their responses are unread, but fewer than the
    // flow-control window of a stream holds.
    const UNREAD: u64 = 3_000;
    let dir = temporary();
    let mut store = start(config(&dir)).await;
    let mut other = pipeline(&mut store.client).await;
    let mut unread = Vec::new();
    for _ in 0..STREAMS {
        let sent = Arc::default();
        let answers = store.client.write_stream(flood("r", 100_000, &sent)).await.expect("opens");
        unread.push((sent, answers.into_inner()));
    }
    for (sent, _) in &unread {
        wait_until_sent(sent, UNREAD).await;
    }
    for sequence in 1..=100 {
        other.send(sequence, Some(write("other", 7, sequence, []))).await;
        let (attempt, result) = other.answer().await;
        assert_eq!((attempt, reason(&result)), (sequence, "OK"));
    }
    for (_, answers) in &mut unread {
        let first = timeout(TIMEOUT, answers.next()).await.expect("answers in time");
        assert_eq!(first.expect("is open").expect("is no status").attempt, 1);
    }
    drop((unread, other));
    store.stop().await.expect("stops");
}

#[tokio::test]
async fn streams_whose_windows_exceed_the_memory_of_their_caller_are_slowed_down() {
    const WRITES: usize = 12;
    let dir = temporary();
    let store = start(config(&dir)).await;
    let value = put("k", vec![7; 100_000]);
    let count_written = async |stream: u64| {
        let write = Some(write(&format!("r{stream}"), 7, 0, [value.clone()]));
        let requests = vec![pb::WriteStreamRequest { attempt: 1, write }; WRITES];
        let answers = store.client.clone().write_stream(tokio_stream::iter(requests)).await?;
        let answers: Vec<_> = answers.into_inner().collect::<Result<_, _>>().await?;
        let is_written =
            |it: &&pb::WriteStreamResponse| matches!(it.result, Some(Answer::Written(_)));
        Ok::<_, tonic::Status>(answers.iter().filter(is_written).count())
    };
    for written in futures_util::future::join_all((0..200).map(count_written)).await {
        assert_eq!(written.expect("the connection stays open"), WRITES);
    }
    store.stop().await.expect("stops");
}

#[tokio::test]
async fn shutdown_closes_streams_after_responding_to_accepted_writes() {
    let dir = temporary();
    let mut store = start(config(&dir)).await;
    let mut pipeline = pipeline(&mut store.client).await;
    pipeline.send(1, Some(write("r", 7, 1, [put("k", "v")]))).await;
    assert_eq!(pipeline.answer().await, (1, Ok(1)));
    let Store { stop, served, client, .. } = store;
    drop(client);
    stop.send(()).expect("it runs");
    let end = timeout(TIMEOUT, pipeline.responses.next()).await.expect("ends in time");
    let status = end.expect("says why").expect_err("is the end");
    assert_refused(&status, Code::Unavailable, "SHUTTING_DOWN");
    drop(pipeline);
    timeout(TIMEOUT, served).await.expect("stops").expect("does not panic").expect("in order");
}

#[tokio::test]
async fn shutdown_during_a_stream_acknowledges_every_applied_write() {
    for answered_before in [1, 10, 100] {
        let dir = temporary();
        let Store { mut client, stop, served, .. } = start(config(&dir)).await;
        let writes = (1..=10_000).map(|sequence| {
            let write = Some(write("r", 7, sequence, [append("log", "x")]));
            pb::WriteStreamRequest { attempt: sequence, write }
        });
        let answers = client.write_stream(tokio_stream::iter(writes)).await.expect("opens");
        let (mut answers, mut stop, mut answered) = (answers.into_inner(), Some(stop), 0);
        while let Some(Ok(answer)) = timeout(TIMEOUT, answers.next()).await.expect("in time") {
            assert!(matches!(answer.result, Some(Answer::Written(_))), "{answer:?}");
            answered += 1;
            if answered == answered_before {
                stop.take().expect("only once").send(()).expect("it runs");
            }
        }
        drop((client, answers));
        timeout(TIMEOUT, served).await.expect("stops").expect("does not panic").expect("in order");
        let mut again = start(config(&dir)).await;
        let ask = pb::GetRequest { resource: "r".into(), key: "log".into(), ..Default::default() };
        let log = again.client.get(ask).await.expect("reads").into_inner().entry;
        assert_eq!(log.expect("was written").value.len(), answered);
        assert!(answered < 10_000, "it stopped too late");
        again.stop().await.expect("stops");
    }
}

#[tokio::test]
async fn a_flood_of_empty_mutations_is_refused_before_it_is_decoded() {
    let dir = temporary();
    let mut store = start(config(&dir)).await;
    // If the store decoded the request, it would report the wrong database id instead.
    let mutations = vec![pb::Mutation::default(); 10_000];
    let flood = pb::WriteRequest { mutations, database_id: 1, ..write("r", 7, 1, []) };
    let mut pipeline = pipeline(&mut store.client).await;
    pipeline.send(1, Some(flood.clone())).await;
    for status in [pipeline.responses.message().await.err(), store.client.write(flood).await.err()]
    {
        assert_refused(&status.expect("is refused"), Code::InvalidArgument, "BAD_FIELD");
    }
    drop(pipeline);
    store.stop().await.expect("stops");
}

#[tokio::test]
async fn a_client_without_any_permission_loses_its_idle_stream_and_cannot_open_another() {
    let dir = temporary();
    let access = dir.path().join("access.toml");
    let allow = |name: &str| {
        let rule = format!("[[rule]]\nprincipals = [{name:?}]\nresources = ['r']\nmay = ['write']");
        std::fs::write(&access, rule).expect("writes");
    };
    allow("anonymous");
    let mut store = start_unbound(Config { access: Some(access.clone()), ..config(&dir) }).await;
    let mut idle = pipeline(&mut store.client).await;
    allow("cn:other");
    let end = timeout(TIMEOUT, idle.responses.message()).await.expect("ends in time");
    for status in [end.err(), store.client.write_stream(tokio_stream::empty()).await.err()] {
        assert_refused(&status.expect("is refused"), Code::PermissionDenied, "NOT_ALLOWED");
    }
    drop(idle);
    store.stop().await.expect("stops");
}

#[tokio::test]
async fn calls_and_streams_accept_gzip_within_the_size_limit() {
    let dir = temporary();
    let store = start(config(&dir)).await;
    let mut client = store.client.clone().send_compressed(tonic::codec::CompressionEncoding::Gzip);
    let value: Vec<u8> = (0..50_000_u32).flat_map(u32::to_le_bytes).collect();
    let mut stream = pipeline(&mut client).await;
    stream.send(1, Some(write("r", 1, 1, [put("k", value.clone())]))).await;
    stream.answer().await.1.expect("is written");
    let read = client.get(get("r", "k")).await.expect("answers").into_inner();
    assert!(read.entry.expect("is there").value == value);

    let refused = client.write(write("r", 1, 2, [put("k", vec![0; 4 << 20])])).await;
    assert_eq!(refused.expect_err("is too large").code(), Code::OutOfRange);
}
