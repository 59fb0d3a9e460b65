/* Carries packets between two TUN devices at a limited rate, with delay, jitter and loss. Not all kernels have netem.
 *
 *     delay_line NEAR FAR
 *
 * The arguments are the devices' open descriptors, which must not block. Each `struct settings` on the standard input
 * takes effect at once, and the program exits when that input ends. `Link` in netns.py describes the settings.
 */
#define _GNU_SOURCE
#include <math.h>
#include <poll.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>
#include <unistd.h>

enum { MAX_PACKET_BYTES = 65536 };
static const double QUEUE_MS = 50;  /* a packet that would wait longer for its turn is dropped */
static const double JITTER_PERIOD_MS = 20;
static const double BATCH_MS = 0.5; /* handling packets in batches saves most of the CPU time */
static const double IDLE_MS = 500;

static struct settings {
    double up_mbit, down_mbit, delay_ms, jitter_ms, loss_percent, mtu;
} settings;

struct packet {
    struct packet *next;
    double due_ms;
    ssize_t length;
    char bytes[];
};

struct direction {
    int from, to;
    struct packet *first, *last;
    double busy_until_ms, jitter_ms, jitter_until_ms;
};

static double now_ms(void) {
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return now.tv_sec * 1e3 + now.tv_nsec / 1e6;
}

static void read_settings(void) {
    if (read(STDIN_FILENO, &settings, sizeof settings) != sizeof settings) exit(0);
}

/* Queues or drops the packets that have arrived. */
static void take_packets(struct direction *d, double mbit, double now) {
    static char bytes[MAX_PACKET_BYTES];
    ssize_t length;
    while ((length = read(d->from, bytes, sizeof bytes)) > 0) {
        int is_full = d->busy_until_ms - now > QUEUE_MS;
        if (is_full || length > settings.mtu || 100 * drand48() < settings.loss_percent) continue;
        if (now > d->jitter_until_ms) {
            d->jitter_ms = drand48() * settings.jitter_ms;
            d->jitter_until_ms = now + JITTER_PERIOD_MS;
        }
        d->busy_until_ms = fmax(d->busy_until_ms, now) + length * 8 / (mbit * 1e3);

        struct packet *packet = malloc(sizeof *packet + length);
        if (!packet) abort();
        *packet = (struct packet){.due_ms = d->busy_until_ms + settings.delay_ms + d->jitter_ms, .length = length};
        memcpy(packet->bytes, bytes, length);
        if (d->first) d->last->next = packet;
        else d->first = packet;
        d->last = packet;
    }
}

/* Sends the packets that are due, in the order of their arrival. Returns the time at which the next one is due. */
static double deliver_packets(struct direction *d, double now) {
    while (d->first && d->first->due_ms <= now) {
        struct packet *packet = d->first;
        (void)!write(d->to, packet->bytes, packet->length); /* a device that is down loses the packet */
        d->first = packet->next;
        free(packet);
    }
    return d->first ? d->first->due_ms : INFINITY;
}

int main(int argc, char **argv) {
    if (argc != 3) return 2;
    int near = atoi(argv[1]), far = atoi(argv[2]);
    struct direction up = {.from = far, .to = near}, down = {.from = near, .to = far};
    struct pollfd inputs[] = {{STDIN_FILENO, POLLIN, 0}, {near, POLLIN, 0}, {far, POLLIN, 0}};
    srand48(getpid());
    read_settings();
    for (;;) {
        double now = now_ms();
        take_packets(&up, settings.up_mbit, now);
        take_packets(&down, settings.down_mbit, now);
        double middle_of_batch = now + BATCH_MS / 2;
        double next = fmin(deliver_packets(&up, middle_of_batch), deliver_packets(&down, middle_of_batch));

        usleep(BATCH_MS * 1e3);
        struct timespec wait = {0, fmax(0, fmin(next - now_ms(), IDLE_MS)) * 1e6};
        if (ppoll(inputs, 3, &wait, NULL) > 0 && inputs[0].revents) read_settings();
    }
}
