//! Starts psql for the user's PostgreSQL, and keeps passwords out of the arguments of processes.
//!
//! Every user of a machine can read the arguments of a process, but not its environment.

use std::env;
use std::ffi::{OsStr, OsString};
use std::fs::{self, File};
use std::io::{Seek, Write};
use std::os::fd::AsRawFd;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use rustix::io::{FdFlags, fcntl_setfd};

use super::connection_string::ConnectionString;
use crate::common::Common;
use crate::exit::Failure;
use crate::process::current_exe_command;

/// After [`hide_password`], this argument stands for the URL in [`HIDDEN_URL_VARIABLE`].
const HIDDEN_URL: &str = "(hidden)";
const HIDDEN_URL_VARIABLE: &str = "_LEASEHOLD_HIDDEN_URL";

/// If the argument `url` has a secret, restarts this process (exec) with `url` in its environment.
pub(crate) fn hide_password(url: &str) -> Result<(), Failure> {
    if ConnectionString::parse(url)?.secrets.is_empty() {
        return Ok(());
    }
    let option = format!("--database={url}");
    let arguments = env::args_os().skip(1).map(|argument| match argument {
        _ if argument == url => HIDDEN_URL.into(),
        _ if argument == *option => format!("--database={HIDDEN_URL}").into(),
        _ => argument,
    });
    let error = current_exe_command()?.args(arguments).env(HIDDEN_URL_VARIABLE, url).exec();
    Err(Failure::other(format!(
        "cannot restart this program to hide the password ({error}); remove the password from the \
         URL, and set PGPASSWORD"
    )))
}

/// Starts psql with pipes for stdin and stdout. It prints its errors and warnings to our stderr,
/// and exits at the first error.
pub(super) fn start(common: &Common, url: &str, options: &[&str]) -> Result<Child, Failure> {
    let hidden = env::var(HIDDEN_URL_VARIABLE).ok().filter(|_| url == HIDDEN_URL);
    let mut connection = ConnectionString::parse(hidden.as_deref().unwrap_or(url))?;
    let mut psql = Command::new("psql");
    let _service_file = pass_secrets(&mut connection, &mut psql)?;
    psql.args(["--no-psqlrc", "--set=ON_ERROR_STOP=1"])
        .args(options)
        .arg("--dbname")
        .arg(OsString::from_vec(connection.public_list()))
        .env_remove(HIDDEN_URL_VARIABLE)
        // In whole seconds. A `connect_timeout` in the URL takes precedence.
        .env("PGCONNECT_TIMEOUT", common.timeout.as_secs().max(1).to_string())
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .map_err(|error| {
            Failure::other(format!(
                "psql cannot be started ({error}); install it. `leasehold data install-sql` \
                 without a URL prints the SQL for another client"
            ))
        })
}

/// Gives psql the password in `PGPASSWORD`, and the other secrets in a service file, because libpq
/// has no variables for them. The returned file has no name, and must stay open until psql starts.
///
/// libpq reads only one service, and prefers its password to `PGPASSWORD`. So the file also has a
/// copy of the user's service, without the password that the URL overrides.
fn pass_secrets(
    connection: &mut ConnectionString,
    psql: &mut Command,
) -> Result<Option<File>, Failure> {
    let ConnectionString { public, secrets } = connection;
    if secrets.is_empty() {
        return Ok(None);
    }
    let password = secrets.remove("password");
    psql.envs(password.as_deref().map(|it| ("PGPASSWORD", OsStr::from_bytes(it))));
    let name = public.get("service").cloned();
    let name = name.or_else(|| env::var_os("PGSERVICE").map(OsString::into_vec));
    let service = name.as_deref().and_then(find_service);
    if service.is_none() && secrets.is_empty() {
        return Ok(None);
    }
    if service.is_none() && name.is_some() {
        return Err(Failure::usage(
            "the service of the database is not defined; set PGSERVICEFILE to its file",
        ));
    }
    let mut lines = vec![b"[leasehold]".to_vec()];
    for (keyword, value) in secrets {
        if value.contains(&b'\n') || value.trim_ascii_end() != value {
            return Err(Failure::usage(format!(
                "{keyword} has a line break or ends with a space, so psql can take it only as an \
                 argument, which all users can read; change it, or remove it from the URL"
            )));
        }
        lines.push([keyword.as_bytes(), b"=", value].concat());
    }
    // If a keyword is repeated in a service, its first value counts.
    let is_overridden = |line: &[u8]| password.is_some() && line.starts_with(b"password=");
    lines.extend(service.into_iter().flatten().filter(|line| !is_overridden(line)));
    let mut file = tempfile::tempfile().map_err(Failure::at(&env::temp_dir()))?;
    file.write_all(&lines.join(&b'\n'))?;
    file.rewind()?;
    fcntl_setfd(&file, FdFlags::empty()).map_err(Failure::from_error)?;
    psql.env("PGSERVICEFILE", format!("/dev/fd/{}", file.as_raw_fd()));
    public.insert("service".into(), "leasehold".into());
    Ok(Some(file))
}

/// The lines of a service, from the user's file or else from the system's file, as in libpq.
fn find_service(name: &[u8]) -> Option<Vec<Vec<u8>>> {
    let header = [b"[", name, b"]"].concat();
    let find_in = |path: PathBuf| {
        let text = fs::read(path).ok()?;
        let mut lines = text.split(|&byte| byte == b'\n').map(<[u8]>::trim_ascii);
        lines.find(|line| line.starts_with(&header))?;
        Some(lines.take_while(|line| !line.starts_with(b"[")).map(Vec::from).collect())
    };
    let in_home = || Some(env::home_dir()?.join(".pg_service.conf"));
    let users_file = env::var_os("PGSERVICEFILE").map(PathBuf::from).or_else(in_home);
    users_file.and_then(find_in).or_else(|| find_in(system_directory()?.join("pg_service.conf")))
}

fn system_directory() -> Option<PathBuf> {
    env::var_os("PGSYSCONFDIR").map(PathBuf::from).or_else(|| {
        let output = Command::new("pg_config").arg("--sysconfdir").output().ok()?;
        output.status.success().then(|| OsStr::from_bytes(output.stdout.trim_ascii_end()).into())
    })
}
