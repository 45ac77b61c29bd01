// Measures a NATS server with its C client as `rolecast bench fanout` and `reqrep` measure a mesh. The scenario `pubsub` builds and runs it.
//
// Each subscriber is a process with a connection of its own, and takes every message out as it comes.
// The time is that from the first message sent to the last one received by the last subscriber.
#include <nats/nats.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/wait.h>
#include <time.h>
#include <unistd.h>

#define SUBJECT "bench"

// With more than one, from the variable NAMES, the messages go to so many subjects in turn, which one wildcard receives.
static uint64_t names = 1;

static void check(natsStatus status, const char *what) {
    if (status != NATS_OK) {
        fprintf(stderr, "%s: %s\n", what, natsStatus_GetText(status));
        exit(1);
    }
}

static int64_t now_ns(void) {
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return now.tv_sec * 1000000000LL + now.tv_nsec;
}

// With a directory of certificates, both ends prove who they are, as nodes of a mesh do.
static natsConnection *connection(const char *url, const char *certs, int at_once) {
    natsOptions *options = NULL;
    natsConnection *connection = NULL;
    check(natsOptions_Create(&options), "options");
    check(natsOptions_SetURL(options, url), "address");
    // Otherwise a thread of the client gathers for a millisecond what is sent.
    check(natsOptions_SetSendAsap(options, at_once), "options");
    if (certs != NULL) {
        char ca[512], cert[512], key[512];
        snprintf(ca, sizeof ca, "%s/ca.pem", certs);
        snprintf(cert, sizeof cert, "%s/node.pem", certs);
        snprintf(key, sizeof key, "%s/node.key", certs);
        check(natsOptions_SetSecure(options, true), "TLS");
        check(natsOptions_LoadCATrustedCertificates(options, ca), ca);
        check(natsOptions_LoadCertificatesChain(options, cert, key), cert);
    }
    check(natsConnection_Connect(&connection, options), "connect");
    natsOptions_Destroy(options);
    return connection;
}

// Takes `count` messages of a stream, each of which begins with its number, and tells the parent when it is ready and when it is through.
static void subscribe(natsConnection *nats, uint64_t count, int report) {
    natsSubscription *inbox = NULL;
    check(natsConnection_SubscribeSync(&inbox, nats, names > 1 ? SUBJECT ".*" : SUBJECT), "subscribe");
    check(natsSubscription_SetPendingLimits(inbox, -1, -1), "limits");
    check(natsConnection_Flush(nats), "flush");
    int64_t said = 0;
    if (write(report, &said, sizeof said) != sizeof said) exit(1);
    for (uint64_t expected = 0; expected < count; expected++) {
        natsMsg *message = NULL;
        uint64_t number;
        check(natsSubscription_NextMsg(&message, inbox, 10000), "a message is missing");
        memcpy(&number, natsMsg_GetData(message), sizeof number);
        if (number != expected) {
            fprintf(stderr, "%lu came in the place of %lu\n", number, expected);
            exit(1);
        }
        natsMsg_Destroy(message);
    }
    said = now_ns();
    if (write(report, &said, sizeof said) != sizeof said) exit(1);
    exit(0);
}

static void answer(natsConnection *nats, int report) {
    natsSubscription *inbox = NULL;
    check(natsConnection_SubscribeSync(&inbox, nats, SUBJECT), "subscribe");
    check(natsConnection_Flush(nats), "flush");
    int64_t said = 0;
    if (write(report, &said, sizeof said) != sizeof said) exit(1);
    for (;;) {
        natsMsg *message = NULL;
        // The requester is through when nothing comes any more.
        if (natsSubscription_NextMsg(&message, inbox, 2000) != NATS_OK) exit(0);
        check(natsConnection_Publish(nats, natsMsg_GetReply(message), natsMsg_GetData(message), natsMsg_GetDataLength(message)), "reply");
        natsMsg_Destroy(message);
    }
}

static int later(const void *a, const void *b) {
    int64_t x = *(const int64_t *)a, y = *(const int64_t *)b;
    return (x > y) - (x < y);
}

int main(int argc, char **argv) {
    if (argc < 6) {
        fprintf(stderr, "usage: pubsub fanout|reqrep URL SUBSCRIBERS BYTES COUNT [CERTIFICATES]\n");
        return 2;
    }
    int fanout = strcmp(argv[1], "fanout") == 0;
    int subs = fanout ? atoi(argv[3]) : 1;
    size_t size = strtoul(argv[4], NULL, 10);
    uint64_t count = strtoull(argv[5], NULL, 10);
    const char *certs = argc > 6 ? argv[6] : NULL;
    if (getenv("NAMES") != NULL) names = strtoull(getenv("NAMES"), NULL, 10);
    int report[2];
    if (names == 0 || size < sizeof count || pipe(report) != 0) return 2;
    for (int i = 0; i < subs; i++) {
        if (fork() == 0) {
            natsConnection *nats = connection(argv[2], certs, !fanout);
            fanout ? subscribe(nats, count, report[1]) : answer(nats, report[1]);
        }
    }
    close(report[1]);
    int64_t said, last = 0;
    for (int i = 0; i < subs; i++)
        if (read(report[0], &said, sizeof said) != sizeof said) return 1;

    natsConnection *nats = connection(argv[2], certs, !fanout);
    char *payload = calloc(1, size);
    if (fanout) {
        char (*subjects)[32] = calloc(names, sizeof *subjects);
        for (uint64_t i = 0; i < names; i++) snprintf(subjects[i], sizeof *subjects, names > 1 ? SUBJECT ".%lu" : SUBJECT, i);
        int64_t began = now_ns();
        for (uint64_t i = 0; i < count; i++) {
            memcpy(payload, &i, sizeof i);
            check(natsConnection_Publish(nats, subjects[i % names], payload, (int)size), "publish");
        }
        check(natsConnection_Flush(nats), "flush");
        for (int i = 0; i < subs; i++) {
            if (read(report[0], &said, sizeof said) != sizeof said) return 1;
            if (said > last) last = said;
        }
        printf("{\"deliveries_per_s\": %.0f}\n", (double)subs * (double)count * 1e9 / (double)(last - began));
    } else {
        int64_t *took = calloc(count, sizeof *took);
        for (uint64_t i = 0; i < count; i++) {
            natsMsg *reply = NULL;
            int64_t began = now_ns();
            check(natsConnection_Request(&reply, nats, SUBJECT, payload, (int)size, 5000), "request");
            took[i] = now_ns() - began;
            natsMsg_Destroy(reply);
        }
        qsort(took, count, sizeof *took, later);
        printf("{\"p50_us\": %.0f, \"p99_us\": %.0f}\n", took[count / 2] / 1e3, took[count * 99 / 100] / 1e3);
    }
    while (wait(NULL) > 0) {}
    return 0;
}
