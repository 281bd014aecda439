//! Streams the progress of a handler that returns only a complete answer.

use std::{convert::Infallible, future::ready};

use axum::{
    body::{Bytes, to_bytes},
    extract::{FromRequest as _, Request},
    http::{
        StatusCode,
        header::{CONTENT_LENGTH, CONTENT_TYPE},
    },
    middleware::Next,
    response::{IntoResponse as _, Response, Sse, sse::Event},
};
use futures_util::{Stream, StreamExt as _, stream};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::{
    sync::mpsc::{UnboundedSender, unbounded_channel},
    task::JoinHandle,
};
use tracing::Instrument as _;

use crate::openai::{ApiError, error_body, last_chunk};

/// Change this if your settings or your `Protocol` choose a different `replay_header`.
const REPLAY_HEADER: &str = "x-idempotent-replay";
const DONE: &str = "[DONE]";

/// Carries chunks from the handler to the client of this attempt. The channel is unbounded, so that
/// a client that does not read cannot hold up the debit. The handler limits the answer's size.
///
/// The stream ends when all clones are dropped, so none of them may outlive the handler.
#[derive(Clone)]
pub(crate) struct Progress(UnboundedSender<String>);

impl Progress {
    /// Returns false if the client has disconnected.
    pub(crate) fn send(&self, chunk: &Value) -> bool {
        self.0.send(chunk.to_string()).is_ok()
    }
}

/// If the request asks for a stream, answers with server-sent events.
///
/// This middleware returns at the first token, and the handler continues in its own task. So a layer
/// that holds a lock or sets a task-local value must be inside of it. Compression, CORS and timeouts
/// must be outside.
pub(crate) async fn stream_progress(request: Request, next: Next) -> Result<Response, ApiError> {
    let (mut request, wants_stream) = read_stream_field(request).await?;
    if !wants_stream {
        return Ok(next.run(request).await);
    }

    let (sender, mut chunks) = unbounded_channel();
    request.extensions_mut().insert(Progress(sender));
    // In its own task, the handler reaches its debit even if a client without a key disconnects.
    let handler = tokio::spawn(next.run(request).in_current_span());

    // The status is not sent before the first token, so that a rejection keeps its own status.
    let Some(first) = chunks.recv().await else {
        return stream_at_once(handler.await?).await;
    };
    let rest = stream::poll_fn(move |context| chunks.poll_recv(context));
    let end = stream::once(last_events(handler)).flat_map(stream::iter);
    Ok(sse(stream::once(ready(first)).chain(rest).chain(end)))
}

/// The middleware runs before authentication, so it parses no other field.
#[derive(Deserialize)]
struct StreamField {
    stream: Option<bool>,
}

async fn read_stream_field(request: Request) -> Result<(Request, bool), ApiError> {
    let (parts, body) = request.into_parts();
    let body = Bytes::from_request(Request::from_parts(parts.clone(), body), &()).await;
    let body = body.map_err(|error| ApiError::new(error.status(), error.body_text()))?;
    // The error of serde is left out, because it can quote the whole body.
    let Ok(StreamField { stream }) = serde_json::from_slice(&body) else {
        let message = "The body must be a JSON object, in which `stream` is a boolean or missing.";
        return Err(ApiError::new(StatusCode::BAD_REQUEST, message));
    };
    let wants_stream = stream == Some(true);
    Ok((Request::from_parts(parts, body.into()), wants_stream))
}

/// Handles a response that has come without any progress: a rejection, or a replay.
async fn stream_at_once(response: Response) -> Result<Response, ApiError> {
    if !response.status().is_success() {
        return Ok(response);
    }
    let mut headers = response.headers().clone();
    headers.remove(CONTENT_LENGTH);
    headers.remove(CONTENT_TYPE);
    let completion = read_json(response).await?;
    let message = &completion["choices"][0]["message"];
    let events = [last_chunk(&completion, message), DONE.to_owned()];
    Ok((headers, sse(stream::iter(events))).into_response())
}

/// Waits for the handler's commit. Only then does the client get `[DONE]`.
async fn last_events(handler: JoinHandle<Response>) -> Vec<String> {
    // A replay can be the answer of another attempt, which differs from the tokens that were sent.
    if let Ok(response) = handler.await
        && response.status().is_success()
        && !response.headers().contains_key(REPLAY_HEADER)
        && let Ok(completion) = read_json(response).await
    {
        return vec![last_chunk(&completion, &json!({})), DONE.to_owned()];
    }
    let message =
        "The answer has failed. Discard its tokens. A retry with the same key pays only once.";
    vec![error_body(message).to_string()]
}

async fn read_json(response: Response) -> Result<Value, ApiError> {
    let body = to_bytes(response.into_body(), usize::MAX).await?;
    Ok(serde_json::from_slice(&body)?)
}

fn sse(events: impl Stream<Item = String> + Send + 'static) -> Response {
    let events = events.map(|data| Ok::<_, Infallible>(Event::default().data(data)));
    Sse::new(events).into_response()
}
