-- The library `cjson` of Redis, including the texts of its errors. It also returns a function that resets its settings.

local fail, argument = ...
local type, concat, format, char, floor = type, table.concat, string.format, string.char, math.floor

local DEPTH_MAX = 1000
local settings = {}
local null = newproxy() -- without a metatable, so it has neither state nor a finalizer

local UNESCAPED = { b = "\b", f = "\f", n = "\n", r = "\r", t = "\t", ['"'] = '"', ["/"] = "/", ["\\"] = "\\" }
local ESCAPED = { ["\127"] = "\\u007f" }
for code = 0, 31 do ESCAPED[char(code)] = format("\\u%04x", code) end
for letter, character in pairs(UNESCAPED) do ESCAPED[character] = "\\" .. letter end

-- Returns the length of a table that is encoded as an array, and otherwise 0.
local function array_length(value)
  local length, count = 0, 0
  for key in next, value do
    if type(key) ~= "number" or key < 1 or key % 1 ~= 0 then return 0 end
    length, count = math.max(length, key), count + 1
  end
  if length > 10 and length > 2 * count then fail("Cannot serialise table: excessively sparse array") end
  return length
end

local function encoded(value, depth)
  local kind = type(value)
  if kind == "string" then
    return '"' .. value:gsub('[%c"/\\]', ESCAPED) .. '"'
  elseif kind == "number" then
    return value - value == 0 and format("%." .. (settings.encode_number_precision or 14) .. "g", value)
      or fail("Cannot serialise number: must not be NaN or Inf")
  elseif kind == "boolean" then
    return tostring(value)
  elseif value == nil or value == null then
    return "null"
  elseif kind ~= "table" then
    fail("Cannot serialise %s: type not supported", kind)
  elseif depth > (settings.encode_max_depth or DEPTH_MAX) then
    fail("Cannot serialise, excessive nesting (%d)", depth)
  end
  local parts, length = {}, array_length(value)
  for i = 1, length do parts[i] = encoded(rawget(value, i), depth + 1) end
  if length > 0 then return "[" .. concat(parts, ",") .. "]" end
  for key, item in next, value do
    if type(key) == "number" then key = encoded(key) end
    if type(key) ~= "string" then fail("Cannot serialise %s: table key must be a number or string", type(key)) end
    parts[#parts + 1] = encoded(key) .. ":" .. encoded(item, depth + 1)
  end
  return "{" .. concat(parts, ",") .. "}"
end

local function utf8(code)
  if code < 0x80 then return char(code) end
  local tail, room = "", 0x40
  repeat
    tail, code, room = char(0x80 + code % 64) .. tail, floor(code / 64), room / 2
  until code < room
  return char(0x100 - 2 * room + code) .. tail
end

-- A reader of a token returns its kind, the position after it, and its value. For an error, the kind is a description.

local function read_string(text, at)
  local parts = {}
  while true do
    local stop = text:find('["\\%z]', at) or #text + 1
    local mark, letter = text:sub(stop, stop), text:sub(stop + 1, stop + 1)
    parts[#parts + 1] = text:sub(at, stop - 1)
    if mark == '"' then return "T_STRING", stop + 1, concat(parts) end
    if mark ~= "\\" then return "unexpected end of string", stop end
    if letter == "u" then
      local code = tonumber(text:match("^%x%x%x%x", stop + 2) or "dc00", 16)
      local low = code >= 0xD800 and code < 0xDC00 and text:match("^\\u([dD][c-fC-F]%x%x)", stop + 6)
      if low then code = 0x10000 + (code - 0xD800) * 0x400 + tonumber(low, 16) - 0xDC00 end
      if code >= 0xD800 and code < 0xE000 then return "invalid unicode escape code", stop end
      parts[#parts + 1], at = utf8(code), stop + (low and 12 or 6)
    elseif UNESCAPED[letter] then
      parts[#parts + 1], at = UNESCAPED[letter], stop + 2
    else
      return "invalid escape code", stop
    end
  end
end

local MARKS = {
  ["{"] = "T_OBJ_BEGIN", ["}"] = "T_OBJ_END", ["["] = "T_ARR_BEGIN", ["]"] = "T_ARR_END",
  [":"] = "T_COLON", [","] = "T_COMMA", [""] = "T_END", ["\0"] = "T_END",
}
local WORDS = { ["true"] = true, ["false"] = false, null = null }

local function read_token(text, at)
  local first = text:sub(at, at)
  if MARKS[first] then return MARKS[first], at + 1 end
  if first == '"' then return read_string(text, at + 1) end
  local word = text:match("^[%w.+-]*", at)
  while word ~= "" and first ~= "." do -- only invalid text needs a second round, to find where its error starts
    if WORDS[word] ~= nil then return word == "null" and "T_NULL" or "T_BOOLEAN", at + #word, WORDS[word] end
    if tonumber(word) then return "T_NUMBER", at + #word, tonumber(word) end
    word = word:sub(1, math.min(#word - 1, 64))
  end
  return first:find("[%d+-]") and "invalid number" or "invalid token", at
end

local function decoded(text)
  local at, start, kind, value = 1, nil, nil, nil
  local function advance()
    start = text:match("^[ \t\r\n]*()", at)
    kind, at, value = read_token(text, start)
  end
  local function expect(is_found, what)
    if is_found then return end
    fail("Expected %s but found %s at character %d", what, kind, kind:find("^T_") and start or at)
  end
  local function read_value(depth)
    local is_object = kind == "T_OBJ_BEGIN"
    if not is_object and kind ~= "T_ARR_BEGIN" then
      expect(value ~= nil, "value")
      return value
    end
    if depth > (settings.decode_max_depth or DEPTH_MAX) then
      fail("Found too many nested data structures (%d) at character %d", depth, start)
    end
    local items, closing = {}, is_object and "T_OBJ_END" or "T_ARR_END"
    advance()
    if kind == closing then return items end
    for index = 1, math.huge do
      local key = index
      if is_object then
        expect(kind == "T_STRING", "object key string")
        key = value
        advance()
        expect(kind == "T_COLON", "colon")
        advance()
      end
      items[key] = read_value(depth + 1)
      advance()
      if kind == closing then return items end
      expect(kind == "T_COMMA", is_object and "comma or object end" or "comma or array end")
      advance()
    end
  end
  advance()
  local result = read_value(1)
  advance()
  expect(kind == "T_END", "the end")
  return result
end

local function only(name, ...)
  if select("#", ...) ~= 1 then fail("bad argument #1 to '%s' (expected 1 argument)", name) end
  return ...
end

-- Returns a function that changes and returns a setting. Its default is also its maximum.
local function setting(name, default)
  return function(value)
    value = floor(argument(name, 1, value or settings[name] or default, "number"))
    if not (value >= 1 and value <= default) then
      fail("bad argument #1 to '%s' (expected integer between 1 and %d)", name, default)
    end
    settings[name] = value
    return value
  end
end

return {
  null = null,
  encode_number_precision = setting("encode_number_precision", 14),
  encode_max_depth = setting("encode_max_depth", DEPTH_MAX),
  decode_max_depth = setting("decode_max_depth", DEPTH_MAX),
  encode = function(...) return encoded(only("encode", ...), 1) end,
  decode = function(...) return decoded(argument("decode", 1, only("decode", ...), "string")) end,
}, function() settings = {} end
