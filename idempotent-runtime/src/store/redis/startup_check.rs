//! Checks the version and the settings of each server before the first command is sent to it.

use std::fmt::Display;

use redis::{ErrorKind, InfoDict, RedisResult, ServerErrorKind, Value, from_redis_value};

use super::errors::unusable;

/// The first version whose command `SET` can have the options `NX` and `GET` together.
const MIN_MAJOR_VERSION: u32 = 7;

/// When a server is checked. Only the first connection logs warnings.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum CheckReason {
    FirstConnection,
    Reconnection,
}

/// Checks the reply to `INFO`. Skips each check whose value is missing in the reply.
pub(super) fn check(
    server: &impl Display,
    info: RedisResult<Value>,
    reason: CheckReason,
) -> RedisResult<()> {
    let info = match info {
        // The Redis user may not run `INFO`, or the server does not know this command. So nothing
        // can be checked.
        Err(error) if matches!(error.code(), Some("NOPERM" | "ERR")) => return Ok(()),
        info => info?,
    };
    let Ok(info) = from_redis_value::<InfoDict>(info) else {
        return Ok(());
    };
    let field = |name: &str| info.get::<String>(name);
    if field("redis_mode").as_deref() == Some("sentinel") {
        return Err(unusable(
            "this server is a sentinel: use `connect_sentinel`",
        ));
    }
    if let Some(version) = field("redis_version")
        && let Some(Ok(major)) = version.split('.').next().map(str::parse::<u32>)
        && major < MIN_MAJOR_VERSION
    {
        let needed = format!("install Redis {MIN_MAJOR_VERSION}.0 or later");
        return Err(unusable(&format!(
            "this server runs Redis {version}: {needed}"
        )));
    }
    if let Some(role) = field("role")
        && role != "master"
    {
        let message = format!("{server} is a {role}, not a master");
        let kind = ErrorKind::Server(ServerErrorKind::ReadOnly);
        return Err((kind, "only a master accepts writes", message).into());
    }
    let is_cluster = field("redis_mode").as_deref() == Some("cluster");
    if !is_cluster && field("loading").as_deref() == Some("1") {
        // A server answers `INFO` while it loads its data, but rejects the other commands.
        let kind = ErrorKind::Server(ServerErrorKind::BusyLoading);
        return Err((kind, "the server is still loading its data").into());
    }
    if let Some(policy) = field("maxmemory_policy")
        && policy != "noeviction"
        && reason == CheckReason::FirstConnection
    {
        tracing::warn!(
            "{server} deletes claims and records when its memory is full, so requests can run a second time: change its setting `maxmemory-policy` from `{policy}` to `noeviction`"
        );
    }
    Ok(())
}
