-- wrk script that sends prepared requests and counts the responses by outcome (see wrk.py).
-- Arguments: a file of NUL-terminated requests, "once" or "repeat", and a text to find in bodies.

local ffi = require("ffi")
ffi.cdef([[
    typedef struct { long seconds, nanoseconds; } timespec;
    int clock_gettime(int clock, timespec *time);
]])
local CLOCK_MONOTONIC, time = 1, ffi.new("timespec")

local function now()
    ffi.C.clock_gettime(CLOCK_MONOTONIC, time)
    return tonumber(time.seconds) + tonumber(time.nanoseconds) / 1e9
end

local requests, index, once, marker, exhausted, worker, validated = {}, 0

function setup(thread)
    worker = thread
end

function init(args)
    local file = assert(io.open(args[1], "rb"))
    for each in file:read("*a"):gmatch("(%Z+)%z") do
        requests[#requests + 1] = each
    end
    file:close()
    once, marker = args[2] == "once", args[3]
    found, missing, started, ended = {}, {}, now(), 0
end

function request()
    if not validated then
        -- wrk parses the first request that it gets, but does not send it.
        validated = true
        return requests[1]
    end
    if once and index == #requests then
        exhausted = true
        wrk.thread:stop()
        return requests[index]
    end
    index = index % #requests + 1
    return requests[index]
end

function response(status, headers, body)
    if not exhausted then
        local counts = (body or ""):find(marker, 1, true) and found or missing
        counts[status], ended = (counts[status] or 0) + 1, now()
    end
end

function done(summary, latency)
    local errors, outcomes = summary.errors, {}
    for name, has_marker in pairs({ found = "true", missing = "false" }) do
        for status, count in pairs(worker:get(name)) do
            outcomes[#outcomes + 1] = ("[%d, %s, %d]"):format(status, has_marker, count)
        end
    end
    print(('{"seconds": %f, "p99_ms": %f, "socket_errors": %d, "outcomes": [%s]}'):format(
        worker:get("ended") - worker:get("started"),
        latency:percentile(99) / 1000,
        errors.connect + errors.read + errors.write + errors.timeout,
        table.concat(outcomes, ", ")
    ))
end
