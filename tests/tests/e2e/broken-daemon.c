// The stackd of a broken release. It passes the check of an upgrade, and then exits or hangs.
#include <signal.h>
#include <stdio.h>
#include <string.h>
#include <unistd.h>

int main(int count, char **arguments) {
    if (count > 1 && strcmp(arguments[1], "--check-upgrade") == 0) {
        printf("{\"version\": \"%s\", \"protocol\": %d, \"oldest_protocol\": %d}", VERSION, PROTOCOL, OLDEST);
        return CHECK;
    }
    if (count > 1 && strcmp(arguments[1], "--version") == 0) {
        printf("stackd %s\n", VERSION);
        return 0;
    }
    signal(SIGTERM, SIG_IGN);
    while (HANGS) pause();
    return 2;
}
