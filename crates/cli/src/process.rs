//! Starts this program again, for the helper processes of `lock`, `dev`, `demo` and `bench`.
//!
//! An upgrade may replace or delete the file of this program while it runs. On Linux, a helper
//! therefore starts from `/proc/self/exe`, which is always the running program. So both processes
//! have the same version. Other systems start the file that is now at the program's path.

use std::io;
use std::os::unix::process::CommandExt;
use std::process::Command;

/// A command that runs this program.
pub(crate) fn own_program() -> io::Result<Command> {
    let mut command = match cfg!(target_os = "linux") {
        true => Command::new("/proc/self/exe"),
        false => Command::new(std::env::current_exe()?),
    };
    command.arg0(std::env::args_os().next().unwrap_or_else(|| "leasehold".into()));
    Ok(command)
}

/// Gives a helper process the name `leasehold`, because Linux names it after its file: `exe`.
pub(crate) fn restore_name() {
    #[cfg(target_os = "linux")]
    if rustix::thread::name().is_ok_and(|name| name.as_c_str() == c"exe")
        && let Err(error) = rustix::thread::set_name(c"leasehold")
    {
        crate::output::say(&format!("leasehold: cannot set the name of this process: {error}"));
    }
}
