// Test processes that try to outlive their parent. If not killed, they exit after five minutes.
//
//	victim MODE                set up MODE (see main) and print "ready"
//	victim session COMMAND...  run COMMAND in a new session
//	victim writer FILE         start a daemon that repeatedly writes the time to FILE
//	victim stamp FILE          write the time to FILE and exit
#define _GNU_SOURCE
#include <fcntl.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>
#include <unistd.h>

enum { lifetime = 300, many = 50, generations = 8000 };

static int idle(void) {
	time_t end = time(NULL) + lifetime;
	while (time(NULL) < end)
		sleep(1);
	return 0;
}

static void ready(void) {
	puts("ready");
	fflush(stdout);
}

// spawn starts an idle child, optionally in a new session.
static void spawn(int session) {
	if (fork() == 0) {
		if (session)
			setsid();
		exit(idle());
	}
}

// daemonize double-forks. It returns 0 in the daemon and 1 in the original process.
static int daemonize(void) {
	if (fork() != 0)
		return 1;
	setsid();
	if (fork() != 0)
		_exit(0);
	return 0;
}

// fork_loop repeatedly forks and exits, so that no PID lives long enough to be signaled.
static void fork_loop(int session) {
	if (fork() != 0)
		return;
	for (int i = 0; i < generations; i++) {
		if (fork() != 0)
			_exit(0);
		if (session)
			setsid();
	}
	_exit(0);
}

// write_time writes CLOCK_BOOTTIME in nanoseconds.
static void write_time(int fd) {
	struct timespec now;
	clock_gettime(CLOCK_BOOTTIME, &now);
	char text[32];
	int n = snprintf(text, sizeof text, "%lld%09ld", (long long)now.tv_sec, now.tv_nsec);
	if (pwrite(fd, text, n, 0) != n)
		_exit(1);
}

int main(int argc, char **argv) {
	const char *mode = argc > 1 ? argv[1] : "";
	if (!strcmp(mode, "session") && argc > 2) {
		if (fork() != 0)
			return 0;
		setsid();
		execvp(argv[2], argv + 2);
		return 127;
	}
	if (!strcmp(mode, "writer") || !strcmp(mode, "stamp")) {
		int fd = open(argc > 2 ? argv[2] : "", O_WRONLY | O_CREAT, 0600);
		if (fd < 0)
			return 1;
		write_time(fd);
		if (*mode == 's')
			return 0;
		signal(SIGTERM, SIG_IGN);
		if (daemonize()) {
			ready();
			return idle();
		}
		for (time_t end = time(NULL) + lifetime; time(NULL) < end; usleep(1000))
			write_time(fd);
		return 0;
	}
	if (!strcmp(mode, "child")) {
		spawn(0);
	} else if (!strcmp(mode, "ignore-signals")) {
		signal(SIGTERM, SIG_IGN);
		signal(SIGINT, SIG_IGN);
		signal(SIGHUP, SIG_IGN);
		spawn(0);
	} else if (!strcmp(mode, "sessions")) {
		spawn(1);
		if (fork() == 0) { // a session within a session
			setsid();
			spawn(1);
			return idle();
		}
	} else if (!strcmp(mode, "daemon")) {
		if (!daemonize())
			return idle();
	} else if (!strcmp(mode, "stopped")) {
		for (int session = 0; session < 2; session++)
			if (fork() == 0) {
				if (session)
					setsid();
				raise(SIGSTOP);
				return idle();
			}
		ready();
		raise(SIGSTOP);
		return idle();
	} else if (!strcmp(mode, "many")) {
		for (int i = 0; i < many; i++)
			spawn(1);
	} else if (!strcmp(mode, "fork-loop")) {
		fork_loop(0);
	} else if (!strcmp(mode, "session fork-loop")) {
		fork_loop(1);
	} else if (strcmp(mode, "plain")) {
		return 64;
	}
	ready();
	return idle();
}
