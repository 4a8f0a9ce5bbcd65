-- The world of a script: its globals, its limits, and how its errors are told (lua.py).

local functions, constants, null = ...
local as_function, sethook, getinfo = python.as_function, debug.sethook, debug.getinfo
local load, create, resume, setfenv = loadstring, coroutine.create, coroutine.resume, setfenv
local error, getmetatable, pairs, pcall, setmetatable, tostring, type, xpcall =
  error, getmetatable, pairs, pcall, setmetatable, tostring, type, xpcall
local abs, byte, format = math.abs, string.byte, string.format

local thread, world  -- of the script that runs
local place          -- its name in errors
local over           -- why it has to end, if it has
local complaint      -- the error that a function of Python has raised last

local shared, libraries = {}, {
  redis = constants, cjson = {null = null}, cmsgpack = {}, struct = {}, bit = {},
}
for name in ([[
  assert error getmetatable ipairs next pairs rawequal rawget rawset select setmetatable tonumber
  type _VERSION
]]):gmatch('%S+') do shared[name] = _G[name] end
for name in ('math string table'):gmatch('%S+') do
  libraries[name] = {}
  for key, value in pairs(_G[name]) do libraries[name][key] = value end
end
libraries.string.dump = nil
for name, call in pairs(functions) do
  local library, key = name:match('(.*)%.(.*)')
  libraries[library][key] = as_function(call)
end
local registering = {register_function = libraries.redis.register_function}
libraries.redis.register_function = nil
for key, value in pairs(libraries.redis) do  -- all that a library has while it registers
  if key == 'log' or key:find('^LOG_') or key:find('^REDIS_') then registering[key] = value end
end
getmetatable('').__index, getmetatable('').__metatable = libraries.string, false

setmetatable(shared, {__index = function(_, name)
  error("Script attempted to access nonexistent global variable '" .. tostring(name) .. "'", 2)
end})

-- No addresses: a script with the same input gives the same output.
function shared.tostring(...)
  if select('#', ...) == 0 then error("bad argument #1 to 'tostring' (value expected)", 2) end
  local value = ...
  local kind = type(value)
  if value == null then return 'userdata: (nil)' end
  if kind ~= 'table' and kind ~= 'function' and kind ~= 'userdata'
     or (getmetatable(value) or {}).__tostring then return tostring(...) end
  return kind .. ': 0x0'
end

-- The number of results overflows in C (CVE-2025-46817).
function shared.unpack(list, first, last)
  if (first or last) and type(list) == 'table' then
    local from, to = tonumber(first) or 1, tonumber(last) or #list
    if not (abs(from) < 2^30 and abs(to) < 2^30) then
      error('too many results to unpack', 2)
    end
  end
  return unpack(list, first, last)
end

local function compile(text, name)
  if byte(text) == 27 then return nil, 'bytecode is refused' end  -- it can reach all memory
  return load(text, name)
end

function shared.loadstring(text, name)
  local chunk, fault = compile(text, name)
  if chunk then setfenv(chunk, world) end
  return chunk, fault
end

local function stop()
  over = over or 'steps'
  sethook(thread, stop, '', 1)  -- every further instruction fails, so that no pcall goes on
  error(over, 0)
end

local function caught(fault)
  if type(fault) ~= 'userdata' or fault == null then return fault end
  local told = complaint
  complaint = nil
  if told == nil then  -- Python had no memory for the arguments of a function
    over = 'memory'
    sethook(thread, stop, '', 1)
  end
  return told
end

local function results(ok, ...)
  if ok then return true, ... end
  local fault = caught((...))
  if type(fault) == 'table' and type(fault.err) == 'string' then fault = fault.err end
  return false, fault
end

function shared.pcall(...) return results(pcall(...)) end

function shared.xpcall(call, handler)
  return xpcall(call, function(fault) return handler(caught(fault)) end)
end

local function refuse() error('Attempt to modify a readonly table', 2) end

local function read_only(contents)
  return setmetatable({}, {__index = contents, __newindex = refuse, __metatable = false})
end

-- With `chosen` the chunk is a library, and that tells which of its functions to call.
local function run(chunk, name, keys, arguments, steps, chosen)
  over, complaint, place = nil, nil, name
  local globals = setmetatable({}, {__index = shared})
  for name, library in pairs(libraries) do globals[name] = read_only(library) end
  world = read_only(globals)
  globals._G, globals.server = world, globals.redis
  local main = setfenv(chunk, world)
  if chosen then
    local redis = globals.redis
    globals.redis, globals.server = read_only(registering), read_only(registering)
    main = function()
      chunk()
      globals.redis, globals.server = redis, redis
      local call = chosen()
      if call then return call(keys, arguments) end
    end
  else
    globals.KEYS, globals.ARGV = keys, arguments
  end
  thread = create(main)  -- hooks are of one thread
  sethook(thread, stop, '', steps)
  local ok, value = resume(thread)
  if over then return over end
  if ok then return 'returned', value end
  if value == 'not enough memory' then return 'memory' end
  value = caught(value)
  if over then return over end
  local level, info = 0, nil
  repeat
    info, level = getinfo(thread, level, 'Sl'), level + 1
  until not info or info.source == place and info.currentline > 0
  return 'failed', value, info and info.currentline or 0
end

return {
  compile = function(text, name)
    local chunk, fault = compile(text, name)
    return chunk, fault
  end,
  run = function(...)
    local ended, value, line = run(...)
    world = nil
    return ended, value, line
  end,
  release = function() thread = nil end,
  complain = function(value, placed)
    local info = placed and getinfo(thread, 1, 'l')
    local line = info and info.currentline or 0
    local at = line > 0 and format('%s:%d: ', place:sub(2), line) or ''
    complaint = placed and at .. value or value
  end,
  abandon = function(why)
    over = why
    sethook(thread, stop, '', 1)
  end,
}
