// Starts a program in a way that neither a POSIX shell nor safe Rust offers.
//
//   launch default-signals PROGRAM...   with no signal ignored; LAUNCHED_PID is its process id
//   launch new-group PROGRAM...         in a process group of its own
//   launch new-session PROGRAM...       in a session of its own
//   launch terminal PROGRAM...          in a new terminal, whose output this process prints, and into which it types $TYPED
#define _GNU_SOURCE
#include <fcntl.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/ioctl.h>
#include <unistd.h>

static int check(int result, const char *call) {
    if (result >= 0) return result;
    perror(call);
    exit(125);
}

// Returns only in the child. The terminal hangs up when the parent dies.
static void fork_into_terminal(void) {
    int master = check(posix_openpt(O_RDWR | O_NOCTTY), "posix_openpt");
    check(grantpt(master), "grantpt");
    check(unlockpt(master), "unlockpt");
    int terminal = check(open(ptsname(master), O_RDWR | O_NOCTTY), "open");
    if (check(fork(), "fork") > 0) {
        close(terminal);
        const char *typed = getenv("TYPED");
        if (typed) check(write(master, typed, strlen(typed)), "write");
        for (char byte; read(master, &byte, 1) == 1;) putchar(byte);
        exit(0);
    }
    check(setsid(), "setsid");
    check(ioctl(terminal, TIOCSCTTY, 0), "ioctl");
    check(dup2(terminal, STDIN_FILENO), "dup2");
    check(dup2(terminal, STDOUT_FILENO), "dup2");
    close(terminal);
    close(master);
}

int main(int count, char **arguments) {
    const char *way = count > 2 ? arguments[1] : "";
    if (strcmp(way, "default-signals") == 0) {
        char pid[16];
        snprintf(pid, sizeof pid, "%d", getpid());
        check(setenv("LAUNCHED_PID", pid, 1), "setenv");
        for (int number = 1; number < NSIG; number++) signal(number, SIG_DFL);
    } else if (strcmp(way, "new-group") == 0) {
        check(setpgid(0, 0), "setpgid");
    } else if (strcmp(way, "new-session") == 0) {
        check(setsid(), "setsid");
    } else if (strcmp(way, "terminal") == 0) {
        fork_into_terminal();
    } else {
        fputs("usage: launch default-signals|new-group|new-session|terminal PROGRAM...\n", stderr);
        return 125;
    }
    return check(execvp(arguments[2], arguments + 2), arguments[2]);
}
