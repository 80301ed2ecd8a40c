-- The libraries `cmsgpack`, `struct` and `bit` of Redis. Lua 5.1 has only doubles, so all of it is arithmetic.

local fail, argument = ...
local type, concat, char, floor, huge = type, table.concat, string.char, math.floor, math.huge

-- Numbers as bytes, with the most significant byte first

local function integer_bytes(value, size)
  local bytes = ""
  for _ = 1, size do bytes, value = char(value % 256) .. bytes, floor(value / 256) end
  return bytes
end

local function integer_of(bytes, is_signed)
  local high, low = is_signed and bytes:byte() >= 128 and -1 or 0, 0
  for i = 1, #bytes do -- in two parts, so that only their sum is rounded
    if i <= #bytes - 4 then high = high * 256 + bytes:byte(i) else low = low * 256 + bytes:byte(i) end
  end
  return high * 256 ^ math.min(#bytes, 4) + low
end

-- For each size of IEEE 754: the bits of the fraction, and the bias of the exponent.
local FLOATS = { [4] = { 23, 127 }, [8] = { 52, 1023 } }

local function float_bytes(value, size)
  local bits, bias = unpack(FLOATS[size])
  local exponent, fraction = 2 * bias + 1, value == value and 0 or 2 ^ (bits - 1)
  if value - value == 0 then
    local power = value == 0 and 1 - bias or math.max(select(2, math.frexp(value)) - 1, 1 - bias)
    local scaled = math.ldexp(math.abs(value), bits - power)
    local rounded = floor(scaled)
    if scaled - rounded > 0.5 or scaled - rounded == 0.5 and rounded % 2 == 1 then rounded = rounded + 1 end
    if power <= bias then exponent, fraction = power + bias - 1 + floor(rounded / 2 ^ bits), rounded % 2 ^ bits end
  end
  local sign, tail = tostring(value):find("^%-") and 0x8000 or 0, 256 ^ (size - 2)
  local head = sign + exponent * 2 ^ bits / tail + floor(fraction / tail)
  return integer_bytes(head, 2) .. integer_bytes(fraction, size - 2)
end

local function float_of(bytes)
  local bits, bias = unpack(FLOATS[#bytes])
  local head, tail = integer_of(bytes:sub(1, 2)), 256 ^ (#bytes - 2)
  local exponent = floor(head % 0x8000 * tail / 2 ^ bits)
  local fraction = head * tail % 2 ^ bits + integer_of(bytes:sub(3))
  local value = math.ldexp(exponent > 0 and 2 ^ bits + fraction or fraction, math.max(exponent, 1) - bias - bits)
  if exponent > 2 * bias then value = fraction == 0 and huge or tonumber("nan") end
  return head >= 0x8000 and -value or value
end

-- cmsgpack

local cmsgpack = {}
local PACK_DEPTH_MAX, UNPACK_DEPTH_MAX = 16, 4000

-- Returns the start of a string, an array or a map. `code` is that of a length of two bytes.
local function header(length, short_code, short_max, code)
  if length <= short_max then return char(short_code + length) end
  return length < 2 ^ 16 and char(code) .. integer_bytes(length, 2) or char(code + 1) .. integer_bytes(length, 4)
end

local function packed_number(value)
  if value % 1 ~= 0 or value < -2 ^ 63 or value >= 2 ^ 63 then
    local single = float_bytes(value, 4)
    return float_of(single) == value and "\202" .. single or "\203" .. float_bytes(value, 8)
  end
  if value >= -32 and value < 128 then return char(value % 256) end
  for power = 0, 3 do
    local limit = 256 ^ 2 ^ power
    if value >= -limit / 2 and value < limit then
      return char((value < 0 and 0xD0 or 0xCC) + power) .. integer_bytes(value, 2 ^ power)
    end
  end
end

local function packed(value, depth)
  local kind = type(value)
  if kind == "string" then
    return (#value > 31 and #value < 256 and char(0xD9, #value) or header(#value, 0xA0, 31, 0xDA)) .. value
  elseif kind == "number" then
    return packed_number(value)
  elseif kind == "boolean" then
    return value and "\195" or "\194"
  elseif kind ~= "table" or depth == PACK_DEPTH_MAX then
    return "\192"
  end
  local parts, count, length = {}, 0, 0
  for key in next, value do
    count, length = count + 1, type(key) == "number" and key >= 1 and key % 1 == 0 and math.max(length, key) or huge
  end
  if length == count then
    for i = 1, count do parts[i] = packed(value[i], depth + 1) end
    return header(count, 0x90, 15, 0xDC) .. concat(parts)
  end
  for key, item in next, value do parts[#parts + 1] = packed(key, depth + 1) .. packed(item, depth + 1) end
  return header(count, 0x80, 15, 0xDE) .. concat(parts)
end

function cmsgpack.pack(...)
  local parts, count = { ... }, select("#", ...)
  if count == 0 then fail("bad argument #0 to 'pack' (MessagePack pack needs input.)") end
  for i = 1, count do parts[i] = packed(parts[i], 0) end
  return concat(parts)
end

-- Returns the offset after at most `limit` values, or -1 at the end of the data, and then these values.
local function unpacked(data, limit, offset)
  local function take(size)
    if offset + size > #data then fail("Missing bytes in input.") end
    offset = offset + size
    return data:sub(offset - size + 1, offset)
  end
  local function read(depth)
    local code = take(1):byte()
    if code < 0x80 or code >= 0xE0 then return code < 0x80 and code or code - 256 end
    if code >= 0xA0 and code < 0xC0 then return take(code - 0xA0) end
    if code == 0xC0 then return nil end
    if code == 0xC2 or code == 0xC3 then return code == 0xC3 end
    if code == 0xCA or code == 0xCB then return float_of(take(code == 0xCA and 4 or 8)) end
    if code >= 0xCC and code <= 0xD3 then return integer_of(take(2 ^ (code % 4)), code >= 0xCF) end
    if code >= 0xD9 and code <= 0xDB then return take(integer_of(take(2 ^ (code - 0xD9)))) end
    if code > 0xC0 and code < 0xDC then fail("Bad data format in input.") end
    if depth > UNPACK_DEPTH_MAX then fail("stack overflow (too many nested values)") end
    local items, is_map = {}, code < 0x90 or code >= 0xDE
    for i = 1, code < 0xA0 and code % 16 or integer_of(take(code % 2 == 0 and 2 or 4)) do
      local key = i
      if is_map then key = read(depth + 1) end
      rawset(items, key, (read(depth + 1))) -- its error for a key that is nil names no line of this file
    end
    return items
  end
  if offset < 0 or limit < 0 then
    fail("Invalid request to unpack with offset of %d and limit of %d.", offset, #data)
  end
  if offset > #data then fail("Start offset %d greater than input length %d.", offset, #data) end
  local values, count = {}, 0
  while offset < #data and count < limit do values[count + 1], count = read(1), count + 1 end
  return offset == #data and -1 or offset, unpack(values, 1, count)
end

function cmsgpack.unpack(data) return select(2, unpacked(argument("unpack", 1, data, "string"), huge, 0)) end

function cmsgpack.unpack_limit(data, limit, offset)
  limit, offset = argument("unpack_limit", 2, limit, "number"), argument("unpack_limit", 3, offset or 0, "number")
  if limit == 0 and offset == 0 then return cmsgpack.unpack(data) end
  return unpacked(argument("unpack_limit", 1, data, "string"), limit, offset)
end

function cmsgpack.unpack_one(data, offset) return cmsgpack.unpack_limit(data, 1, offset) end

-- struct

local struct = {}
local SIZES = { b = 1, h = 2, i = 4, l = 8, t = 8, f = 4, d = 8, x = 1, c = 1, s = 0 }

-- Calls `visit(option, size, offset, ordered)` for each field, which returns the offset after the field.
local function each_field(name, layout, offset, visit)
  local alignment, ordered = 1, string.reverse
  for option, digits in argument(name, 1, layout, "string"):gmatch("([^ ])(%d*)") do
    local size = tonumber(digits) or SIZES[option:lower()]
    if option == "<" or option == ">" then
      ordered = option == "<" and string.reverse or tostring
    elseif option == "!" then
      alignment = size or 8
      if math.frexp(alignment) ~= 0.5 then fail("alignment %d is not a power of 2", alignment) end
    elseif not (option .. digits):find("^[bBhHlLTfdxs]$") and not option:find("[iIc]") then
      fail("bad argument #1 to '%s' (invalid format option '%s')", name, option)
    elseif size >= 2 ^ 31 then
      fail("integral size overflow")
    elseif size > 32 and option ~= "c" then
      fail("integral size %d is larger than limit of 32", size)
    else
      local padding = (option == "c" or size == 0) and 0 or -offset % math.min(size, alignment)
      offset = visit(option, size, offset + padding, ordered)
    end
  end
  return offset
end

function struct.pack(layout, ...)
  local values, index, parts, length = { ... }, 0, {}, 0
  each_field("pack", layout, 0, function(option, size, offset, ordered)
    local bytes = "\0"
    if option ~= "x" then index = index + 1 end
    if option == "c" or option == "s" then
      bytes = argument("pack", index + 1, values[index], "string")
      if #bytes < size then fail("bad argument #%d to 'pack' (string too short)", index + 2) end
      bytes = option == "s" and bytes .. "\0" or size > 0 and bytes:sub(1, size) or bytes
    elseif option ~= "x" then
      local value = argument("pack", index + 1, values[index], "number")
      bytes = ordered(option:find("[fd]") and float_bytes(value, size) or integer_bytes(math.modf(value), size))
    end
    parts[#parts + 1], length = ("\0"):rep(offset - length) .. bytes, offset + #bytes
    return length
  end)
  return concat(parts)
end

function struct.unpack(layout, data, start)
  data, start = argument("unpack", 2, data, "string"), argument("unpack", 3, start or 1, "number")
  if start < 1 then fail("bad argument #3 to 'unpack' (offset must be 1 or greater)") end
  local values = {}
  local stop = each_field("unpack", layout, start - 1, function(option, size, offset, ordered)
    if option == "s" then
      size = (data:find("%z", offset + 1) or fail("unfinished string in data")) - offset
    elseif option == "c" and size == 0 then
      size = tonumber(table.remove(values) or "") or fail("format 'c0' needs a previous size")
    end
    if size < 0 or offset + size > #data then fail("bad argument #2 to 'unpack' (data string too short)") end
    local bytes = data:sub(offset + 1, offset + size)
    values[#values + 1] = option == "c" and bytes or option == "s" and bytes:sub(1, -2)
      or option:find("[fd]") and float_of(ordered(bytes))
      or option ~= "x" and integer_of(ordered(bytes), option:find("%l")) or nil
    return offset + size
  end)
  values[#values + 1] = stop + 1
  return unpack(values)
end

function struct.size(layout)
  return each_field("size", layout, 0, function(option, size, offset)
    option = option == "c" and "c0" or option
    if size == 0 then fail("bad argument #1 to 'size' (option '%s' has no fixed size)", option) end
    return offset + size
  end)
end

-- bit

local bit = {}

local function signed(value) return (value + 2 ^ 31) % 2 ^ 32 - 2 ^ 31 end

local function word(name, index, value)
  return (argument(name, index, value, "number") + (2 ^ 52 + 2 ^ 51)) % 2 ^ 32 -- the sum rounds to a whole number
end

-- Each result has a bit for each sum of two bits: 0, 1 or 2.
for name, results in pairs({ band = { 0, 0, 1 }, bor = { 0, 1, 1 }, bxor = { 0, 1, 0 } }) do
  bit[name] = function(first, ...)
    local result = word(name, 1, first)
    for index = 1, select("#", ...) do
      local left, right, weight = result, word(name, index + 1, (select(index, ...))), 1
      result = 0
      while left + right > 0 do
        result = result + results[left % 2 + right % 2 + 1] * weight
        left, right, weight = (left - left % 2) / 2, (right - right % 2) / 2, weight * 2
      end
    end
    return signed(result)
  end
end

for name, shifted in pairs({
  lshift = function(value, factor) return value * factor % 2 ^ 32 end,
  rshift = function(value, factor) return floor(value / factor) end,
  arshift = function(value, factor) return floor(signed(value) / factor) end,
  rol = function(value, factor) return value * factor % 2 ^ 32 + floor(value * factor / 2 ^ 32) end,
  ror = function(value, factor) return value % factor * 2 ^ 32 / factor + floor(value / factor) end,
}) do
  bit[name] = function(value, count) return signed(shifted(word(name, 1, value), 2 ^ (word(name, 2, count) % 32))) end
end

function bit.tobit(value) return signed(word("tobit", 1, value)) end
function bit.bnot(value) return -1 - signed(word("bnot", 1, value)) end
function bit.bswap(value) return integer_of(integer_bytes(word("bswap", 1, value), 4):reverse(), true) end

function bit.tohex(value, digits)
  digits = signed(word("tohex", 2, digits or 8))
  return (digits < 0 and "%08X" or "%08x"):format(word("tohex", 1, value)):sub(9 - math.min(math.abs(digits), 8))
end

return cmsgpack, struct, bit
