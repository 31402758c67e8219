-- Runs a script at a given time and with a given fault. Returns its reply, its commands, all keys with their expiry
-- times, and the places that it has reached. The time is decades ahead, so keys expire only when this file says so.
local server, step = redis, cjson.decode(table.remove(ARGV))
local now, now_ms = step.now, math.floor(step.now / 1000)
local commands, places = {}, {}
server.call('SELECT', table.remove(ARGV))

local function whole(number) return string.format('%.0f', number) end

local function spell_errors(reply)
  if type(reply) ~= 'table' then return reply end
  for i, part in ipairs(reply) do reply[i] = spell_errors(part) end
  return reply.err and '-' .. reply.err or reply
end

-- It does not matter whether a DEL names a key twice.
local function spell(command)
  local words, is_named = {}, {}
  for _, word in ipairs(command) do
    if not is_named[word] then words[#words + 1] = word end
    is_named[word] = command[1] == 'DEL'
  end
  return table.concat(words, ' ')
end

local function run(command)
  if command[1] == 'TIME' then
    now = now + step.tick
    return {whole(math.floor(now / 1000000)), whole(now % 1000000)}
  end
  if command[1] == 'INFO' or command[1] == 'CLUSTER' then return step.info end
  if command[1] == 'PEXPIRE' then return server.pcall('PEXPIREAT', command[2], whole(now_ms + command[3])) end
  if command[1] == 'PTTL' then
    local expiry = server.call('PEXPIRETIME', command[2])
    return expiry < 0 and expiry or expiry - now_ms
  end
  if command[#command - 1] == 'PX' then
    command[#command - 1], command[#command] = 'PXAT', whole(now_ms + command[#command])
  end
  return server.pcall(unpack(command))
end

local redis = {error_reply = server.error_reply, sha1hex = server.sha1hex} -- luacheck: ignore (the script uses it)
function redis.reach(place) places[place] = true end
function redis.acl_check_cmd(name) return name ~= step.fail_if end

function redis.pcall(...)
  local text = spell({...})
  table.insert(commands, text)
  local is_refused = #commands == step.fail_at or step.fail_if and string.find(text, step.fail_if)
  if is_refused and step.raises then error(step.failure, 0) end
  return is_refused and {err = step.failure} or run({...})
end

function redis.call(...)
  local reply = redis.pcall(...)
  if type(reply) == 'table' and reply.err then error(reply.err, 0) end
  return reply
end

for _, key in ipairs(server.call('KEYS', '*')) do
  local expiry = server.call('PEXPIRETIME', key)
  if expiry >= 0 and expiry < now_ms then server.call('DEL', key) end
end

local has_returned, reply = pcall(function()
-- @script
end)
-- Lua's own errors name lines and variables.
if not has_returned then reply = 'raised ' .. (string.find(reply, 'user_script:') and 'by Lua' or reply) end

local READ = {string = {'GET'}, hash = {'HGETALL'}, list = {'LRANGE', 0, -1}, zset = {'ZRANGE', 0, -1, 'WITHSCORES'}}
local keys = server.call('KEYS', '*')
table.sort(keys)
for i, key in ipairs(keys) do
  local read = READ[server.call('TYPE', key).ok]
  local content = server.call(read[1], key, unpack(read, 2))
  keys[i] = key .. ' ' .. server.call('PEXPIRETIME', key) .. ' ' .. cjson.encode(content)
end
return {spell_errors(reply) or false, table.concat(commands, '\n'), table.concat(keys, '\n'), cjson.encode(places)}
