/* Load generator for the Redis protocol, HTTP/1.1 and gRPC. load.py builds it and writes its input.
 *
 * It prints a line when the measurement starts, another when it ends, and then the result as JSON.
 */
#define _GNU_SOURCE
#include <arpa/inet.h>
#include <err.h>
#include <math.h>
#include <netinet/tcp.h>
#include <poll.h>
#include <stdbool.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/epoll.h>
#include <time.h>
#include <unistd.h>

enum { RESP, HTTP, GRPC };
enum { MAX_CLIENTS = 4096, MAX_SAMPLES = 1 << 24, BUFFER_BYTES = 1 << 17, KEY_DIGITS = 8, TIMEOUT_S = 30 };
/* HTTP/2 frames: RFC 9113, section 6. */
enum { DATA = 0, HEADERS = 1, RST_STREAM = 3, SETTINGS = 4, PING = 6 };
enum { FRAME_HEADER = 9, END_STREAM = 1, ACK = 1 };
#define WARM_UP_SHARE 0.15

typedef struct {
    char *data;
    int size, replies, min_reply_bytes;
} Request;

typedef struct {
    Request *requests;
    int count, next;
} Target;

typedef struct {
    Target *target;
    int fd, first_client, in_size, out_size;
    char in[BUFFER_BYTES + 1], out[BUFFER_BYTES];
} Connection;

/* A client has at most one request in flight. gRPC clients share a connection. */
typedef struct {
    Connection *connection;
    double started;
    int stream, missing_replies, missing_bytes;
    bool failed;
} Client;

static Client clients[MAX_CLIENTS], *idle[MAX_CLIENTS];
static float samples[MAX_SAMPLES];
static int protocol, keys, client_count, sent, completed, succeeded, errors;

static double read_clock(clockid_t clock)
{
    struct timespec time;
    clock_gettime(clock, &time);
    return time.tv_sec + time.tv_nsec / 1e9;
}

static double read_number(void)
{
    double number;
    if (scanf("%lf;", &number) != 1)
        errx(1, "invalid input");
    return number;
}

static void flush(Connection *connection)
{
    if (send(connection->fd, connection->out, connection->out_size, MSG_NOSIGNAL) != connection->out_size)
        err(1, "cannot send");
    connection->out_size = 0;
}

static char *append(Connection *connection, const char *data, int size)
{
    if (connection->out_size + size > BUFFER_BYTES)
        errx(1, "the requests exceed %d bytes", BUFFER_BYTES);
    connection->out_size += size;
    return memcpy(connection->out + connection->out_size - size, data, size);
}

static uint32_t big_endian(const char *data)
{
    uint32_t number;
    memcpy(&number, data, sizeof number);
    return ntohl(number);
}

static char *frame_end(char *frame)
{
    return frame + FRAME_HEADER + (big_endian(frame) >> 8);
}

/* Start a request on the client that has been idle longest. */
static Connection *start_request(double started)
{
    Client *client = idle[sent++ % client_count];
    Target *target = client->connection->target;
    Request *request = &target->requests[target->next++ % target->count];
    *client = (Client){client->connection, started, 2 * sent - 1, request->replies, request->min_reply_bytes, false};
    char *data = append(client->connection, request->data, request->size), *end = data + request->size;
    for (char *key = data; (key = memmem(key, end - key, "########", KEY_DIGITS));)
        for (int digit = KEY_DIGITS, number = lrand48() % keys; digit--; number /= 10)
            key[digit] = '0' + number % 10;
    for (char *frame = data; protocol == GRPC && frame < end; frame = frame_end(frame))
        memcpy(frame + 5, &(uint32_t){htonl(client->stream)}, 4);
    return client->connection;
}

static void count_reply(Client *client, bool failed, char *reply, char *end)
{
    failed |= --client->missing_replies == 0 && client->missing_bytes > 0;
    if (failed && !errors++)
        fwrite(reply, 1, fmin(end - reply, 500), stderr);
    client->failed |= failed;
    if (client->missing_replies)
        return;
    if (!client->failed)
        samples[succeeded++ % MAX_SAMPLES] = read_clock(CLOCK_MONOTONIC) - client->started;
    idle[completed++ % client_count] = client;
}

/* Return the end of the message at `data`, or NULL if it is incomplete. */
static char *message_end(char *data, char *end)
{
    char *next = NULL;
    if (protocol == GRPC && end - data >= FRAME_HEADER) {
        next = frame_end(data);
    } else if (protocol == HTTP && (next = memmem(data, end - data, "\r\n\r\n", 4))) {
        char *length = memmem(data, next - data, "Content-Length:", 15);
        next += 4 + (length ? atoi(length + 15) : 0);
    } else if (protocol == RESP && (next = memchr(data, '\n', end - data))) {
        int count = atoi(data + 1);
        next += 1 + (*data == '$' && count >= 0 ? count + 2 : 0);
        while (*data == '*' && count-- > 0 && next)
            next = message_end(next, end);
    }
    return next && next <= end ? next : NULL;
}

/* A failed gRPC call has no DATA frame, so its reply counts as too short. */
static void handle_frame(Connection *connection, char *frame, char *end)
{
    int type = frame[3], flags = frame[4], stream = big_endian(frame + 5);
    if (type == SETTINGS && !(flags & ACK))
        append(connection, (char[FRAME_HEADER]){0, 0, 0, SETTINGS, ACK}, FRAME_HEADER);
    if (type == PING && !(flags & ACK))
        append(connection, frame, end - frame)[4] = ACK;
    for (Client *client = &clients[connection->first_client]; client->connection == connection; client++) {
        if (client->stream != stream || !client->missing_replies)
            continue;
        if (type == DATA)
            client->missing_bytes -= end - frame - FRAME_HEADER;
        else if (type == RST_STREAM || (type == HEADERS && flags & END_STREAM))
            count_reply(client, type == RST_STREAM, frame, end);
    }
}

static void receive(Connection *connection)
{
    char *data = connection->in;
    ssize_t size = read(connection->fd, data + connection->in_size, BUFFER_BYTES - connection->in_size);
    if (size <= 0)
        errx(1, "a connection was closed, or a reply exceeds %d bytes", BUFFER_BYTES);
    char *end = data + connection->in_size + size;
    for (char *next; (next = message_end(data, end)); data = next) {
        if (protocol == GRPC) {
            handle_frame(connection, data, next);
        } else {
            Client *client = &clients[connection->first_client];
            client->missing_bytes -= next - data;
            count_reply(client, protocol == HTTP ? data[9] != '2' : *data == '-', data, next);
        }
    }
    memmove(connection->in, data, connection->in_size = end - data);
}

static Connection *open_connection(int epoll, Target *target, int port)
{
    /* The preface, empty SETTINGS, and a WINDOW_UPDATE of almost 2 GiB. */
    static const char preface[] = "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\4\0\0\0\0\0\0\0\4\10\0\0\0\0\0\177\0\0\0";
    struct sockaddr_in address = {AF_INET, htons(port), {htonl(INADDR_LOOPBACK)}, {0}};
    Connection *connection = calloc(1, sizeof *connection);
    connection->target = target;
    connection->first_client = client_count;
    connection->fd = socket(AF_INET, SOCK_STREAM, 0);
    if (connect(connection->fd, (struct sockaddr *)&address, sizeof address))
        err(1, "cannot connect to port %d", port);
    setsockopt(connection->fd, IPPROTO_TCP, TCP_NODELAY, &(int){1}, sizeof(int));
    epoll_ctl(epoll, EPOLL_CTL_ADD, connection->fd, &(struct epoll_event){EPOLLIN, {connection}});
    if (protocol == GRPC)
        append(connection, preface, sizeof preface - 1);
    return connection;
}

static void read_target(int epoll)
{
    Target *target = calloc(1, sizeof *target);
    int port = read_number(), count = read_number();
    target->count = read_number();
    target->requests = calloc(target->count, sizeof(Request));
    for (Request *request = target->requests; request < target->requests + target->count; request++) {
        request->replies = read_number();
        request->min_reply_bytes = read_number();
        request->size = read_number();
        if (!fread(request->data = malloc(request->size), request->size, 1, stdin))
            errx(1, "invalid input");
    }
    if (client_count + count >= MAX_CLIENTS)
        errx(1, "use fewer than %d clients", MAX_CLIENTS);
    for (Connection *connection = NULL; count--; client_count++) {
        if (!connection || protocol != GRPC)
            connection = open_connection(epoll, target, port);
        clients[client_count].connection = connection;
        idle[client_count] = &clients[client_count];
    }
}

/* Run for at least `seconds`, and until `total` requests have completed. Send at most `limit`.
 *
 * With a rate, arrivals are a Poisson process, and latency counts from when a request was due.
 */
static void run(int epoll, double rate, double seconds, int total, double limit)
{
    static struct epoll_event events[MAX_CLIENTS];
    static Connection *pending[MAX_CLIENTS];
    double now = read_clock(CLOCK_MONOTONIC), end = now + seconds, due = now;
    for (; now < end || completed < total; now = read_clock(CLOCK_MONOTONIC)) {
        int count = 0;
        while (sent < fmin(limit, completed + client_count) && due <= now) {
            pending[count++] = start_request(rate ? due : now);
            due -= rate ? log(1 - drand48()) / rate : 0;
        }
        for (int i = 0; i < count; i++)
            if (pending[i]->out_size)
                flush(pending[i]);
        /* The timeout of epoll_wait has a resolution of only 1 ms. */
        struct timespec pause = {0, fmin(due - now, 0.5) * 1e9};
        if (due > now && !ppoll(&(struct pollfd){epoll, POLLIN, 0}, 1, &pause, NULL))
            continue;
        if (!(count = epoll_wait(epoll, events, MAX_CLIENTS, TIMEOUT_S * 1000)))
            errx(1, "no reply within %d s", TIMEOUT_S);
        for (int i = 0; i < count; i++)
            receive(events[i].data.ptr);
    }
}

static int compare(const void *a, const void *b)
{
    return (*(float *)a > *(float *)b) - (*(float *)a < *(float *)b);
}

int main(void)
{
    srand48(getpid());
    setlinebuf(stdout);
    protocol = read_number();
    keys = read_number();
    double rate = read_number(), seconds = read_number();
    int epoll = epoll_create1(0), total = read_number();
    for (int targets = read_number(); targets--;)
        read_target(epoll);

    run(epoll, rate, seconds * WARM_UP_SHARE, client_count, INFINITY);
    puts("start");
    succeeded = 0;
    double started = read_clock(CLOCK_MONOTONIC), cpu_s = read_clock(CLOCK_PROCESS_CPUTIME_ID);
    run(epoll, rate, seconds, fmax(total, completed + 1), INFINITY);
    printf("end\n{\"requests\": %d, \"seconds\": %f, \"generator_cpu_s\": %f, ", succeeded,
           read_clock(CLOCK_MONOTONIC) - started, read_clock(CLOCK_PROCESS_CPUTIME_ID) - cpu_s);

    /* The requests in flight count toward the errors and the latency. */
    run(epoll, 0, 0, sent, sent);
    int count = fmin(succeeded, MAX_SAMPLES);
    qsort(samples, count, sizeof *samples, compare);
    printf("\"errors\": %d, \"p50_ms\": %f, \"p99_ms\": %f}\n", errors, 1e3 * samples[count / 2],
           1e3 * samples[count * 99 / 100]);
}
