//! The response body of a call. Its bytes count towards the connection's memory limit until the
//! HTTP library has written them.

use std::pin::Pin;
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use http_body::{Body as _, Frame};
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::HeaderMap;

use crate::accept::buffers::{ENDED, MemoryUser as _};
use crate::accept::call::{OpenCall, UnsentResponse, attach_charge, slow_reader_error};
use crate::accept::memory::Full;

/// Larger chunks are passed to HTTP/2 in pieces, because HTTP/2 keeps a chunk in memory until all
/// of it is sent. When the call is ended, the remaining pieces can be dropped.
const CHUNK_BYTES_MAX: usize = 64 << 10;
/// The size of the pieces of a large chunk: one DATA frame.
const PIECE_BYTES: usize = 16 << 10;

#[derive(Debug)]
pub(crate) struct ResponseBody {
    call: OpenCall,
    /// Whether the client reads a status from the trailers. If not, an aborted response ends with a
    /// body error, so that the client cannot mistake it for a complete one.
    is_grpc: bool,
    is_over: bool,
    /// The largest chunk so far. The encoder of a stream keeps a buffer of this size.
    largest: usize,
    /// The part of `largest` that is not counted as overhead yet.
    uncounted: usize,
}

type Next = Option<Result<Frame<Bytes>, Status>>;

impl ResponseBody {
    pub(crate) fn new(call: OpenCall, body: Body, is_grpc: bool) -> Self {
        let is_over = body.is_end_stream();
        *call.answer.lock() = UnsentResponse { body: Some(body), ..UnsentResponse::default() };
        Self { call, is_grpc, is_over, largest: 0, uncounted: 0 }
    }

    /// Returns `Full` if the call was ended, or must end because its client does not read.
    fn poll_next(&mut self, context: &mut Context<'_>) -> Poll<Result<Next, Full>> {
        loop {
            if let Some(piece) = self.next_piece()? {
                return Poll::Ready(Ok(Some(Ok(Frame::data(piece)))));
            }
            // Poll without holding the lock, because the service may abort this call, which takes
            // the same lock.
            let mut body = self.call.answer.lock().body.take().ok_or(ENDED)?;
            let next = Pin::new(&mut body).poll_frame(context);
            self.put_back(body, next.is_pending().then(|| context.waker()))?;
            let goes_on =
                next.is_pending() || matches!(&next, Poll::Ready(Some(Ok(it))) if it.is_data());
            if goes_on && self.uncounted > 0 {
                self.call.add_overhead(std::mem::take(&mut self.uncounted))?;
            }
            let frame = match next {
                Poll::Ready(Some(Ok(frame))) => frame,
                other => return other.map(Ok),
            };
            let data = match frame.into_data() {
                Ok(data) => data,
                Err(trailers) => return Poll::Ready(Ok(Some(Ok(trailers)))),
            };
            self.uncounted = data.len().saturating_sub(self.largest);
            self.largest += self.uncounted;
            let held = self.call.charge_response(data.len())?;
            let data = attach_charge(data, held);
            if data.len() <= CHUNK_BYTES_MAX {
                return Poll::Ready(Ok(Some(Ok(Frame::data(data)))));
            }
            self.call.answer.lock().rest = data;
        }
    }

    fn next_piece(&self) -> Result<Option<Bytes>, Full> {
        let mut answer = self.call.answer.lock();
        if self.call.is_ended() {
            return Err(ENDED);
        }
        if answer.rest.is_empty() {
            return Ok(None);
        }
        let length = answer.rest.len().min(PIECE_BYTES);
        // Copied, because a slice that the client does not read would keep the whole chunk in
        // memory.
        let piece = Bytes::copy_from_slice(&answer.rest.split_to(length));
        drop(answer);
        let held = self.call.charge_response(length)?;
        Ok(Some(attach_charge(piece, held)))
    }

    fn put_back(&self, body: Body, sender: Option<&Waker>) -> Result<(), Full> {
        let mut answer = self.call.answer.lock();
        if self.call.is_ended() {
            drop(answer);
            drop(body);
            return Err(ENDED);
        }
        answer.body = Some(body);
        answer.sender = sender.cloned();
        Ok(())
    }
}

impl http_body::Body for ResponseBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Next> {
        if self.is_over {
            return Poll::Ready(None);
        }
        self.poll_next(context).map(|next| {
            next.unwrap_or_else(|full| {
                self.is_over = true;
                drop(self.call.answer.lock().end());
                let status = Status::from(slow_reader_error(full.0));
                Some(if self.is_grpc {
                    Ok(Frame::trailers(trailers(&status)))
                } else {
                    Err(status)
                })
            })
        })
    }

    fn is_end_stream(&self) -> bool {
        self.is_over
    }
}

fn trailers(status: &Status) -> HeaderMap {
    let mut trailers = HeaderMap::new();
    if let Err(other) = status.add_header(&mut trailers) {
        tracing::error!(%other, "could not encode a status as trailers");
    }
    trailers
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use futures_util::task::noop_waker_ref;

    use super::*;
    use crate::accept::slot::tests::source;
    use crate::accept::slot::{ConnectionSlot, SlotTable};

    /// A body whose chunks are all ready.
    struct Chunks(Vec<Bytes>);

    impl http_body::Body for Chunks {
        type Data = Bytes;
        type Error = Status;

        fn poll_frame(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Next> {
            Poll::Ready(self.0.pop().map(|chunk| Ok(Frame::data(chunk))))
        }
    }

    fn answer(slot: &Arc<ConnectionSlot>, bytes: usize) -> ResponseBody {
        let body = Body::new(Chunks(vec![vec![7; bytes].into()]));
        ResponseBody::new(OpenCall::new(slot), body, true)
    }

    fn next(answer: &mut ResponseBody) -> Option<Frame<Bytes>> {
        match Pin::new(answer).poll_frame(&mut Context::from_waker(noop_waker_ref())) {
            Poll::Ready(next) => next.map(|frame| frame.expect("no error")),
            Poll::Pending => panic!("all chunks are ready"),
        }
    }

    #[test]
    fn response_memory_is_accounted_until_the_last_chunk_is_dropped() {
        let slot = SlotTable::new(2).take(source(1, 1));
        let mut answer = answer(&slot, 1_000_000);
        let mut pieces = Vec::new();
        while let Some(frame) = next(&mut answer) {
            pieces.push(frame.into_data().expect("data"));
        }
        assert_eq!(pieces.concat(), vec![7; 1_000_000]);
        assert_eq!(slot.buffers.bytes(), 1_000_000);
        pieces.truncate(1);
        assert_eq!(slot.buffers.bytes(), PIECE_BYTES);
        drop((pieces, answer));
        assert_eq!(slot.buffers.bytes(), 0);
    }

    #[test]
    fn a_large_unread_response_is_aborted_to_free_memory_for_a_smaller_response() {
        let slot = SlotTable::new(2).take(source(1, 1));
        let mut unread: Vec<_> = (0..7).map(|_| answer(&slot, 4 << 20)).collect();
        unread.push(answer(&slot, 3 << 20));
        // HTTP/2 takes the first piece of each response.
        let pieces: Vec<_> = unread.iter_mut().map(next).collect();
        let mut more = answer(&slot, 2 << 20);
        assert!(next(&mut more).is_some_and(|frame| frame.is_data()));
        assert!(slot.buffers.bytes() <= leasehold_limits::table::CONNECTION_BYTES.value);
        let ended = unread.iter_mut().filter_map(next).filter(Frame::is_trailers).count();
        assert_eq!(ended, 1);
        drop((pieces, unread, more));
        assert_eq!(slot.buffers.bytes(), 0);
    }

    #[test]
    fn a_response_over_the_memory_limit_fails_with_a_grpc_status() {
        let slot = SlotTable::new(2).take(source(1, 1));
        let mut answer = answer(&slot, leasehold_limits::table::CONNECTION_BYTES.value + 1);
        let trailers = next(&mut answer).expect("an end").into_trailers().expect("trailers");
        assert!(trailers["grpc-message"].to_str().expect("text").contains("not%20read"));
        assert!(next(&mut answer).is_none());
    }

    #[test]
    fn a_non_grpc_response_over_the_memory_limit_is_aborted() {
        let slot = SlotTable::new(2).take(source(1, 1));
        let mut answer = answer(&slot, leasehold_limits::table::CONNECTION_BYTES.value + 1);
        answer.is_grpc = false;
        let end = Pin::new(&mut answer).poll_frame(&mut Context::from_waker(noop_waker_ref()));
        assert!(matches!(end, Poll::Ready(Some(Err(_)))), "{end:?}");
    }
}
