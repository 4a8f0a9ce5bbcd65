-- wrk script that sends prepared requests and counts the responses by outcome (see wrk.py).
-- Arguments: a directory, "once" or "repeat", a text to find in bodies, and one port per thread.
-- The directory has a file of NUL-terminated requests for each thread, named 1, 2 and so on.

local ffi = require("ffi")
ffi.cdef([[
    typedef struct { long seconds, nanoseconds; } timespec;
    int clock_gettime(int clock, timespec *time);
    void *calloc(size_t count, size_t size);
]])
local CLOCK_MONOTONIC, time = 1, ffi.new("timespec")

local function now()
    ffi.C.clock_gettime(CLOCK_MONOTONIC, time)
    return tonumber(time.seconds) + tonumber(time.nanoseconds) / 1e9
end

local requests, index, workers, once, marker, exhausted, validated = {}, 0, {}

function setup(thread)
    -- Threads share no Lua state. This flag ends the measurement in all of them at the same time.
    flag_address = flag_address or tonumber(ffi.cast("uintptr_t", ffi.C.calloc(1, 4)))
    workers[#workers + 1] = thread
    thread:set("number", #workers)
    thread:set("flag_address", flag_address)
end

function init(args)
    wrk.thread.addr = wrk.lookup(wrk.host, args[3 + number])[1]
    exhausted, validated = ffi.cast("volatile int *", flag_address), number > 1
    local file = assert(io.open(args[1] .. "/" .. number, "rb"))
    for each in file:read("*a"):gmatch("(%Z+)%z") do
        requests[#requests + 1] = each
    end
    file:close()
    once, marker = args[2] == "once", args[3]
    found, missing, started, ended = {}, {}, now(), 0
end

function request()
    if not validated then
        -- wrk parses the first request of the first thread, but does not send it.
        validated = true
        return requests[1]
    end
    if exhausted[0] == 1 or once and index == #requests then
        exhausted[0] = 1
        wrk.thread:stop()
        return requests[index]
    end
    index = index % #requests + 1
    return requests[index]
end

function response(status, headers, body)
    if exhausted[0] == 0 then
        local counts = (body or ""):find(marker, 1, true) and found or missing
        counts[status], ended = (counts[status] or 0) + 1, now()
    end
end

function done(summary, latency)
    local errors, outcomes, started, ended = summary.errors, {}, math.huge, 0
    for _, worker in ipairs(workers) do
        started = math.min(started, worker:get("started"))
        ended = math.max(ended, worker:get("ended"))
        for name, has_marker in pairs({ found = "true", missing = "false" }) do
            for status, count in pairs(worker:get(name)) do
                outcomes[#outcomes + 1] = ("[%d, %s, %d]"):format(status, has_marker, count)
            end
        end
    end
    print(('{"seconds": %f, "p99_ms": %f, "socket_errors": %d, "outcomes": [%s]}'):format(
        ended - started,
        latency:percentile(99) / 1000,
        errors.connect + errors.read + errors.write + errors.timeout,
        table.concat(outcomes, ", ")
    ))
end
