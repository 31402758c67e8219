-- The server's clock. Times are in microseconds unless their names say otherwise.
local Time = {}

function Time.read_text()
  local time = redis.call('TIME')
  -- Redis returns two strings, and Dragonfly two integers.
  local micros = time[2] .. ''
  return time[1] .. (#micros == 6 and micros or string.sub('00000' .. micros, -6))
end

function Time.read_ms()
  local time = redis.call('TIME')
  return time[1] * 1000 + math.floor(time[2] / 1000)
end

-- Lua's own conversion keeps only 14 digits.
function Time.text(time) return string.format('%.0f', time) end

return Time
