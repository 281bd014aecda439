//! Checks the version and the settings of each server before the first command is sent to it.

use std::{fmt::Display, io};

use redis::{InfoDict, RedisResult, Value, from_redis_value};

/// The first version whose command `SET` can have the options `NX` and `GET` together.
const MIN_MAJOR_VERSION: u32 = 7;

/// Checks the answer to `INFO`. Skips each check whose value is missing in the answer.
pub(super) fn check(
    server: &impl Display,
    info: RedisResult<Value>,
    is_first_server: bool,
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
        let message = format!("{server} is no master but a {role}, and only a master takes writes");
        return Err(io::Error::other(message).into());
    }
    let is_cluster = field("redis_mode").as_deref() == Some("cluster");
    if !is_cluster && field("loading").as_deref() == Some("1") {
        // A server answers `INFO` while it loads its data, but refuses the other commands.
        return Err(io::Error::other(format!("{server} is still loading its data")).into());
    }
    if let Some(policy) = field("maxmemory_policy")
        && policy != "noeviction"
        && is_first_server
    {
        tracing::warn!(
            "{server} deletes claims and records when its memory is full, so requests can run a second time: change its setting `maxmemory-policy` from `{policy}` to `noeviction`"
        );
    }
    Ok(())
}

/// The error for a server that cannot be used until somebody changes it. `is_refusal` recognizes
/// this error.
fn unusable(reason: &str) -> redis::RedisError {
    io::Error::new(io::ErrorKind::Unsupported, reason).into()
}
