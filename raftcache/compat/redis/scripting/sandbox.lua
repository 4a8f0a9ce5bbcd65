-- The script sandbox: global environment, error handling and replies. Loaded by lua.py.
--
-- `guards` is the result of guards.lua in the node's process, and nil in a worker process.
-- No function here may have more than three named parameters and `...` (CVE-2014-5461).

local functions, constants, null, guards = ...
local as_function, sethook, getinfo = python.as_function, debug.sethook, debug.getinfo
local raw_metatable, setfenv = debug.getmetatable, setfenv
local loadstring = guards and guards.loadstring or loadstring
local collectgarbage, error, next, pcall, rawget, rawset, select, setmetatable =
  collectgarbage, error, next, pcall, rawget, rawset, select, setmetatable
local tonumber, tostring, type, unpack, xpcall = tonumber, tostring, type, unpack, xpcall
local abs, byte, format, gsub = math.abs, string.byte, string.format, string.gsub
local insert, min = table.insert, math.min

local HOOK_STEPS, COROUTINE_HOOK_STEPS = 10000, 100
local MAX_TOKENS, MAX_TOKEN_BYTES = 64, 1048576  -- per call of `node.emit` or `node.push`
local MAX_DEPTH = constants.max_depth
local READ_ONLY = 'Attempt to modify a readonly table'

-- libraries

local libraries = {
  redis = constants.redis, cjson = constants.cjson, cmsgpack = constants.cmsgpack,
  struct = {}, bit = {}, node = {},
}
for _, name in pairs({'math', 'string', 'table'}) do
  libraries[name] = {}
  for key, value in pairs(_G[name]) do libraries[name][key] = value end
end
for name, call in pairs(functions) do
  local library, key = name:match('(.*)%.(.*)')
  libraries[library][key] = as_function(call)
end
local node = libraries.node  -- callbacks that scripts cannot reach
libraries.node, libraries.cjson.null = nil, null

-- Pass long argument lists in chunks. The C extension defines `dispatch_by_count`. In the node's
-- process, `bridge` holds variants of it that handle the common calls of a function in C.
local bridge = bridge or {}
local encode_reply = bridge.encode_reply and bridge.encode_reply()
for name in pairs(dispatch_by_count and functions or {}) do
  local library, key = name:match('(.*)%.(.*)')
  local fields = libraries[library] or key == 'call_json' and node
  if fields then
    fields[key] = (bridge[name] or dispatch_by_count)(fields[key], function(...)
      local values, count = {...}, select('#', ...)
      for first = 1, count, MAX_TOKENS do
        node.push(first, unpack(values, first, min(first + MAX_TOKENS - 1, count)))
      end
      return node.call_pushed(name)
    end)
  end
end

local json_names = {}
for name, value in pairs(libraries.cjson) do
  if type(value) == 'function' then insert(json_names, name) end
end
table.sort(json_names)

function libraries.cjson.new()
  local instance = node.new_json()
  local new = {null = null, new = libraries.cjson.new}
  new._NAME, new._VERSION = libraries.cjson._NAME, libraries.cjson._VERSION
  for _, name in ipairs(json_names) do
    new[name] = function(...) return node.call_json(instance, name, ...) end
  end
  return new
end

-- errors

-- Userdata that scripts have created, and the exception that callbacks raise. They are never
-- collected: an error in a finalizer could cross the frames of a Python callback.
local proxies = {failure = select(2, pcall(node.fail))}

-- Return the value that a script may see for a caught error. Every function that catches errors
-- calls this, and `node.caught` raises again if the script has to stop.
local function resolve_error(err)
  if err == 'not enough memory' then node.out_of_memory() end
  if type(err) == 'userdata' and err ~= null and not proxies[err] then return node.caught(true) end
  node.caught(false)
  return err
end

local function pcall_results(ok, ...)
  if ok then return true, ... end
  local err = resolve_error((...))
  local text = type(err) == 'table' and rawget(err, 'err')
  return false, type(text) == 'string' and text or err
end

-- The handler runs after the stack has unwound. At the point of the error, hooks may be disabled.
local function xpcall_results(handler, ok, ...)
  if ok then return true, ... end
  local handled, value = pcall(handler, (resolve_error((...))))
  if handled then return false, value end
  resolve_error(value)
  return false, 'error in error handling'
end

-- Raise the argument error of the built-in function `name` at the caller of its wrapper.
local function reject(name, call, ...)
  local _, err = pcall(call, ...)
  error((gsub(resolve_error(err), "'%?'", "'" .. name .. "'")), 3)
end

-- the global environment

local globals = {}
for name in ([[
  assert error getmetatable ipairs rawequal select setmetatable tonumber type _VERSION
]]):gmatch('%S+') do globals[name] = _G[name] end

-- Scripts see shared tables through empty proxies, so the environment is never rebuilt.
local contents = {}

local function reject_write() error(READ_ONLY, 2) end

local function read_only(fields)
  local proxy = setmetatable({}, {__index = fields, __newindex = reject_write, __metatable = false})
  contents[proxy] = fields
  return proxy
end

local env = read_only(globals)
local WORKER_ONLY = {
  collectgarbage = true, coroutine = true, gcinfo = true, load = true, loadstring = true,
  newproxy = true,
}

setmetatable(globals, {__index = function(_, name)
  if WORKER_ONLY[name] then node.isolate() end
  name = type(name) == 'string' and name or type(name) == 'number' and tostring(name) or '?'
  error("Script attempted to access nonexistent global variable '" .. name .. "'", 2)
end})

function globals.rawget(list, ...)
  if type(list) ~= 'table' or select('#', ...) == 0 then reject('rawget', rawget, list, ...) end
  if guards and list == env and WORKER_ONLY[...] then node.isolate() end
  return rawget(contents[list] or list, ...)
end

function globals.rawset(list, ...)
  if contents[list] then error(READ_ONLY, 0) end
  if type(list) ~= 'table' or select('#', ...) < 2 then reject('rawset', rawset, list, ...) end
  return rawset(list, ...)
end

local function next_field(list, key)
  if type(list) ~= 'table' then reject('next', next, list) end
  if guards and list == env then node.isolate() end
  return next(contents[list] or list, key)
end
globals.next = next_field

function globals.pairs(list)
  if type(list) ~= 'table' then reject('pairs', next, list) end
  return contents[list] and next_field or next, list, nil
end

function libraries.table.insert(list, ...)
  if contents[list] then error(READ_ONLY, 0) end
  local count = select('#', ...)
  if type(list) ~= 'table' or count ~= 1 and (count ~= 2 or not tonumber((...))) then
    reject('insert', insert, list, ...)
  end
  if guards and count == 2 then guards.check_shift(list, (...)) end
  insert(list, ...)
end

-- Number the objects of each run instead of revealing addresses, so that scripts are deterministic.
local object_ids, last_object_id
function globals.tostring(...)
  local value = ...
  local kind = type(value)
  if kind == 'string' then return value end
  if kind == 'number' or kind == 'boolean' then return tostring(value) end
  if value == nil then
    if select('#', ...) == 0 then reject('tostring', tostring) end
    return 'nil'
  end
  if value == null then return 'userdata: (nil)' end
  local metatable = raw_metatable(value)
  if metatable and rawget(metatable, '__tostring') ~= nil then return tostring(value) end
  if not object_ids then object_ids, last_object_id = setmetatable({}, {__mode = 'k'}), 0 end
  if not object_ids[value] then
    last_object_id = last_object_id + 1
    object_ids[value] = last_object_id
  end
  return format('%s: 0x%08x', kind, object_ids[value])
end

-- Bound the indexes, because the result count can overflow in C (CVE-2025-46817).
function globals.unpack(list, first, last)
  if type(list) ~= 'table' then reject('unpack', unpack, list) end
  local from, to = first == nil and 1 or tonumber(first), last == nil and #list or tonumber(last)
  if not (from and to) then reject('unpack', unpack, list, first, last) end
  if not (abs(from) < 2^30 and abs(to) < 2^30 and to - from < 7997) then
    error('too many results to unpack', 2)
  end
  return unpack(list, from, to)
end

function globals.pcall(...)
  if select('#', ...) == 0 then reject('pcall', pcall) end
  return pcall_results(pcall(...))
end

function globals.xpcall(call, ...)
  if select('#', ...) == 0 then reject('xpcall', xpcall, call) end
  return xpcall_results((...), pcall(call))
end

-- Crafted bytecode can access arbitrary memory. The caller's reference keeps `name` alive while the
-- parser runs (CVE-2025-49844).
local function compile(text, name)
  if byte(text) == 27 then return nil, 'loading bytecode is not allowed' end
  local chunk, err = loadstring(text, name)
  if not chunk then return nil, resolve_error(err) end
  return setfenv(chunk, env)
end

local prepare  -- resets the state that is specific to the node's process or to a worker process

if guards then
  guards.install(globals, libraries, node.isolate)
  prepare = guards.prepare
  sethook(function() node.poll(0) end, '', HOOK_STEPS)
else
  local function hook() node.poll(HOOK_STEPS) end
  local function coroutine_hook() node.poll(COROUTINE_HOOK_STEPS) end
  local create, resume, threads, tuned = coroutine.create, coroutine.resume, {}, false

  function prepare()
    if threads[1] then
      for _, thread in ipairs(threads) do sethook(thread) end
      threads = {}
    end
    if tuned then
      tuned = false
      collectgarbage('setpause', 200)
      collectgarbage('setstepmul', 200)
      collectgarbage('restart')
    end
    sethook(hook, '', HOOK_STEPS)
  end

  function globals.loadstring(text, name)
    if type(text) ~= 'string' and type(text) ~= 'number' then
      reject('loadstring', loadstring, text)
    end
    return compile(text, name)
  end

  function globals.load(read, name)
    if type(read) ~= 'function' then reject('load', load, read) end
    local parts = {}
    while true do
      local ok, part = pcall(read)
      if not ok then return nil, resolve_error(part) end
      if part == nil or part == '' then break end
      if type(part) ~= 'string' and type(part) ~= 'number' then
        return nil, 'reader function must return a string'
      end
      parts[#parts + 1] = part
    end
    return compile(table.concat(parts), name or '=(load)')
  end

  function globals.collectgarbage(...)
    tuned = true
    local ok, result = pcall(collectgarbage, ...)
    if not ok then reject('collectgarbage', error, result, 0) end
    return result
  end

  -- The proxy is never freed, so the worker exits after this script.
  function globals.newproxy(...)
    node.retire()
    local proxy = newproxy(...)
    proxies[proxy] = true
    return proxy
  end

  local function new_thread(call)
    local thread = create(call)
    -- lupa frees a Lua value through the coroutine that passed it to Python, so the coroutine must
    -- outlive the script (https://github.com/scoder/lupa/issues/84).
    threads[#threads + 1] = thread
    sethook(thread, coroutine_hook, '', COROUTINE_HOOK_STEPS)
    return thread
  end

  local function resume_results(ok, ...)
    if ok then return true, ... end
    return false, resolve_error((...))
  end

  local function wrap_results(ok, ...)
    if not ok then error(resolve_error((...)), 0) end
    return ...
  end

  globals.gcinfo = gcinfo
  libraries.coroutine = {
    create = new_thread,
    resume = function(...) return resume_results(resume(...)) end,
    wrap = function(call)
      local thread = new_thread(call)
      return function(...) return wrap_results(resume(thread, ...)) end
    end,
    running = coroutine.running, status = coroutine.status, yield = coroutine.yield,
  }
end

for name, library in pairs(libraries) do globals[name] = read_only(library) end
globals._G, globals.server = env, globals.redis
getmetatable('').__index, getmetatable('').__metatable = libraries.string, false

-- replies
--
-- A table is passed to Python as a sequence of tokens. A string, number or boolean stands for
-- itself. Everything else takes three tokens: nil, a RESP type marker, and a length or value. All
-- reads are raw, so no code of the script runs.

local tokens, count, size

local function add(marker, value)
  tokens[count + 1], tokens[count + 2], tokens[count + 3] = nil, marker, value
  count = count + 3
  if type(value) == 'string' then size = size + #value end
end

local function flatten(value, depth)
  if count >= MAX_TOKENS or size >= MAX_TOKEN_BYTES then
    node.emit(unpack(tokens, 1, count))
    count, size = 0, 0
  end
  local kind = type(value)
  if kind == 'string' or kind == 'number' or kind == 'boolean' then
    count = count + 1
    tokens[count] = value
    if kind == 'string' then size = size + #value end
    return
  end
  if kind ~= 'table' then return add('_', 0) end
  if depth == MAX_DEPTH then return add('-', 'ERR reached lua stack limit') end
  local fields = value
  if raw_metatable(value) then
    fields = {}
    for _, name in next, {'err', 'ok', 'double', 'big_number', 'verbatim_string', 'map', 'set'} do
      fields[name] = rawget(value, name)
    end
  end
  local field = fields.err
  if field and type(field) == 'string' then return add('-', field) end
  field = fields.ok
  if field and type(field) == 'string' then return add('+', field) end
  field = fields.double
  if field and type(field) == 'number' then return add(',', field) end
  field = fields.big_number
  if field and type(field) == 'string' then return add('(', field) end
  field = fields.verbatim_string
  if field and type(field) == 'table' then
    local name, text = rawget(field, 'format'), rawget(field, 'string')
    if type(name) == 'string' and type(text) == 'string' then
      return add('=', (name .. '   '):sub(1, 3) .. ':' .. text)
    end
  end
  local map, set, length = fields.map, fields.set, 0
  map, set = map and type(map) == 'table' and map, set and type(set) == 'table' and set
  if map or set then
    for _ in next, map or set do length = length + 1 end
    add(map and '%' or '~', length)
    for key, element in next, map or set do
      flatten(key, depth + 1)
      if map then flatten(element, depth + 1) end
    end
    return
  end
  for index in ipairs(value) do length = index end
  add('*', length)
  for index = 1, length do flatten(value[index], depth + 1) end
end

-- running

local CHUNK_NAME = '@user_script'
local failed_line

local function note_line(err)
  for level = 2, 50 do
    local info = getinfo(level, 'Sl')
    if not info then break end
    if info.source == CHUNK_NAME and info.currentline > 0 then
      failed_line = info.currentline
      break
    end
  end
  return err
end

-- Run a script, and return its result as the last tokens of the reply. If it fails, return nil, '!',
-- the error text and the line. If C has encoded the reply, return nil, '=' and the reply.
local function run(chunk, keys, arguments)
  globals.KEYS, globals.ARGV, failed_line, object_ids = keys, arguments, 0, nil
  prepare()
  local ok, value = xpcall(chunk, note_line)
  globals.KEYS, globals.ARGV = nil, nil
  if not ok then
    value = resolve_error(value)
    local text = type(value) == 'table' and rawget(value, 'err')
    if type(text) ~= 'string' then
      local printable = value == nil or type(value) == 'string' or type(value) == 'number'
      text = printable and tostring(value) or 'the script raised an error that is not a string'
      text = 'ERR ' .. text
    end
    return nil, '!', text, failed_line
  end
  local kind = type(value)
  if kind == 'number' or kind == 'string' or kind == 'boolean' then return value end
  if kind ~= 'table' then return nil end
  local encoded = encode_reply and encode_reply(value)
  if encoded then return nil, '=', encoded end
  local result = {nil, nil, nil, nil, nil, nil, nil, nil}
  tokens, count, size = result, 0, 0
  flatten(value, 0)
  tokens = nil
  return nil, '.', unpack(result, 1, count)
end

return {
  compile = function(text)
    local chunk, err = compile(text, CHUNK_NAME)
    return chunk, err
  end,
  dump = string.dump,
  run = run,
  -- Like `run`, with the number of keys followed by the keys and arguments.
  run_inline = function(chunk, key_count, ...)
    if key_count == 1 then return run(chunk, {(...)}, {select(2, ...)}) end
    return run(chunk, {unpack({...}, 1, key_count)}, {select(key_count + 1, ...)})
  end,
  -- Drop what a failed script has left behind.
  reset = function()
    globals.KEYS, globals.ARGV, tokens = nil, nil, nil
    pcall(node.fail)
  end,
  -- Return the position of the Lua code that has called the running Python function.
  where = function()
    local info = getinfo(dispatch_by_count and 4 or 3, 'Sl')
    local known = info and info.source == CHUNK_NAME and info.currentline > 0
    return known and format('%s:%d: ', info.short_src, info.currentline) or ''
  end,
  append = function(list, length, ...)
    local values = {...}
    for index = 1, select('#', ...) do list[length + index] = values[index] end
  end,
  assign = function(list, ...)
    local values = {...}
    for index = 1, select('#', ...), 2 do list[values[index]] = values[index + 1] end
  end,
  collect_step = function() return collectgarbage('step', 64) end,
}
