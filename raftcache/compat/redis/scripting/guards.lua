-- Guards for the library functions that could run for long without allocating memory, which the
-- watchdog cannot interrupt. They apply only in the node's process. Loaded by lua.py.
--
-- A call that may be slow, or that fails, moves the script to a worker process. The script then
-- gets the result or error of the unmodified function. The docstring of lua.py lists the bound of
-- each function.

local load, pcall, select, setmetatable, tonumber, type =
  load, pcall, select, setmetatable, tonumber, type
local byte, find, match, sub = string.byte, string.find, string.match, string.sub

local MAX_WORK = 1e7  -- character comparisons in one call; each takes at most about 5 ns
local MAX_PATTERN_BYTES = 256  -- also bounds the recursion of the matcher
local MAX_CACHED_PATTERNS = 256
local MAX_SHIFT = 2^18  -- elements that table.insert or table.remove may move
local MAX_REPETITIONS = 2^22
local MAX_METATABLES = 64  -- calls of setmetatable in one script
local MAX_LOOKUPS = 1024  -- strings that one call may create; each takes a search of a hash chain
local SOURCE_CHUNK_BYTES = 256

local isolate

local function results(ok, ...)
  if not ok then isolate() end
  return ...
end

-- patterns

local PERCENT, OPEN_SET, CLOSE_SET, CARET, OPEN, CLOSE, QUESTION, STAR, PLUS, MINUS, B, F, ZERO, NINE =
  byte('%[]^()?*+-bf09', 1, -1)

-- Return the position after the set that starts at `at`.
local function skip_set(pattern, at)
  at = at + (byte(pattern, at + 1) == CARET and 2 or 1)
  repeat
    at = at + (byte(pattern, at) == PERCENT and 2 or 1)
  until at > #pattern or byte(pattern, at) == CLOSE_SET
  return at + 1
end

-- Return the number of items in a pattern that can match many lengths, and the number of optional
-- items. The matcher may try every combination of their lengths.
local function count_choices(pattern, anchored)
  local loops, options, greedy_end = 0, 0, false
  local at = anchored and 2 or 1
  while at <= #pattern do
    local first, second = byte(pattern, at, at + 1)
    if first == OPEN or first == CLOSE then
      at = at + 1
    elseif first == PERCENT and second == F then
      at, greedy_end = skip_set(pattern, at + 2), false
    elseif first == PERCENT and second and (second == B or second >= ZERO and second <= NINE) then
      at, loops, greedy_end = at + (second == B and 4 or 2), loops + 1, false
    else
      at = first == OPEN_SET and skip_set(pattern, at) or at + (first == PERCENT and 2 or 1)
      local suffix = byte(pattern, at)
      greedy_end = suffix == STAR or suffix == PLUS
      if greedy_end or suffix == MINUS then
        at, loops = at + 1, loops + 1
      elseif suffix == QUESTION then
        at, options = at + 1, options + 1
      end
    end
  end
  -- Nothing can fail after a greedy item at the end, so that item never backtracks.
  return loops - (greedy_end and 1 or 0), options
end

-- Return the length of the longest subject that `pattern` can be matched against in MAX_WORK.
local function longest_subject(pattern, anchors)
  if #pattern > MAX_PATTERN_BYTES then return -1 end
  local size = #pattern
  pattern = match(pattern, '^%Z*')  -- the matcher stops at a zero byte
  local anchored = anchors and byte(pattern) == CARET
  local loops, options = count_choices(pattern, anchored)
  local dimensions = loops + (anchored and loops > 0 and 0 or 1)
  local low, high = -1, 2^22
  while low < high do
    local length = high - (high - low - (high - low) % 2) / 2
    local work = (size + 16) * 2^options
    for index = 1, dimensions do work = work * (length + index) / index end
    if work <= MAX_WORK then low = length else high = length - 1 end
  end
  return low
end

local limits, cached = {}, 0

local function length_of(value)
  if type(value) == 'string' then return #value end
  if type(value) ~= 'number' then isolate() end
  return 32
end

local function check_pattern(text, pattern)
  local limit = limits[pattern]
  if not limit then
    if type(pattern) == 'number' then pattern = pattern .. '' end
    if type(pattern) ~= 'string' then isolate() end
    if cached == MAX_CACHED_PATTERNS then limits, cached = {}, 0 end
    limit = longest_subject(pattern, true)
    if #pattern <= MAX_PATTERN_BYTES then limits[pattern], cached = limit, cached + 1 end
  end
  if length_of(text) > limit then isolate() end
end

local function guard_strings(library)
  local format, gmatch, gsub, rep = library.format, library.gmatch, library.gsub, library.rep

  function library.format(...)
    if select('#', ...) > MAX_LOOKUPS then isolate() end
    return results(pcall(format, ...))
  end

  function library.find(text, pattern, start, plain)
    if plain then
      -- memcmp compares about 32 bytes in the time of one step of the matcher.
      if length_of(text) * (2 + length_of(pattern) / 32) > MAX_WORK then isolate() end
    else
      check_pattern(text, pattern)
    end
    return results(pcall(find, text, pattern, start, plain))
  end

  function library.match(text, pattern, start)
    check_pattern(text, pattern)
    return results(pcall(match, text, pattern, start))
  end

  function library.gmatch(text, pattern)
    check_pattern(text, pattern)
    if byte(pattern) == CARET and length_of(text) > longest_subject(pattern, false) then isolate() end
    return gmatch(text, pattern)
  end
  library.gfind = library.gmatch

  function library.gsub(text, pattern, replacement, limit)
    check_pattern(text, pattern)
    if type(replacement) == 'table' then  -- look up in Lua, where the hook runs
      local values = replacement
      replacement = function(key) return values[key] end
    elseif type(replacement) == 'number' then
      replacement = replacement .. ''
    end
    if type(replacement) == 'string' then
      local matches = length_of(text) + 1
      if matches * #replacement > MAX_WORK then isolate() end
      if find(replacement, '%', 1, true) then  -- each reference to a capture creates a string
        if #replacement > MAX_LOOKUPS then isolate() end
        local _, references = gsub(replacement, '%%[1-9]', '')
        if matches * references > MAX_LOOKUPS then isolate() end
      end
    end
    return results(pcall(gsub, text, pattern, replacement, limit))
  end

  function library.rep(text, count)
    local number = tonumber(count)
    if not (number and number <= MAX_REPETITIONS and number > -2^31) then isolate() end
    return results(pcall(rep, text, count))
  end
end

-- tables

-- The length of a sparse table can be far larger than its number of elements.
local function check_shift(list, position)
  position = tonumber(position)
  if not (position and position >= 0 and position < 2^30 and #list - position <= MAX_SHIFT) then
    isolate()
  end
end

local function less(left, right) return left < right end

local function guard_tables(library)
  local concat, remove, sort = library.concat, library.remove, library.sort

  function library.concat(list, separator, first, last)  -- each number becomes a string
    if type(list) ~= 'table' then isolate() end
    local from, to = first or 1, last or #list
    if type(from) ~= 'number' or type(to) ~= 'number' or not (from >= 0 and to >= 0 and from + to < 2^30) then
      isolate()
    end
    if to - from < MAX_LOOKUPS then return results(pcall(concat, list, separator, first, last)) end
    local parts = {}
    for start = from - from % 1, to, MAX_LOOKUPS do
      local stop = start + MAX_LOOKUPS - 1
      parts[#parts + 1] = results(pcall(concat, list, separator, start, stop < to and stop or to))
    end
    return concat(parts, separator)
  end

  function library.remove(list, position)
    if type(list) ~= 'table' then isolate() end
    if position ~= nil then check_shift(list, position) end
    return remove(list, position)
  end

  function library.sort(list, compare)  -- the hook runs whenever a function is called
    if compare == nil then compare = less end
    results(pcall(sort, list, compare))
  end
end

-- In one step, the garbage collector scans the `__mode` string of every weak table. A script can
-- assign a long string to that field at any time, so the number of such tables must be small.
local metatables = 0

local function set_metatable(...)
  metatables = metatables + 1
  if metatables > MAX_METATABLES then isolate() end
  return results(pcall(setmetatable, ...))
end

-- Like `loadstring`, but the hook runs between chunks of the source. The compiler takes quadratic
-- time for chains of conditions, for many local variables and for colliding constants.
local function load_in_steps(text, name)
  local position = 0
  return load(function()
    position = position + SOURCE_CHUNK_BYTES
    return sub(text, position - SOURCE_CHUNK_BYTES + 1, position)
  end, name)
end

return {
  loadstring = load_in_steps,
  check_shift = check_shift,
  prepare = function() metatables = 0 end,
  install = function(globals, libraries, move_to_worker)
    isolate, globals.setmetatable = move_to_worker, set_metatable
    guard_strings(libraries.string)
    guard_tables(libraries.table)
  end,
}
