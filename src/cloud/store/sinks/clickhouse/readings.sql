-- The general rules of the crate `readings`, as far as SQL can follow them. docs/reference/sinks.md lists the rest.
--
-- A node is a name, a JSON text and a unit. ClickHouse 26.5 copies an argument to each place that uses it, so
-- `arrayMap(x -> …, [value])[1]` stands for a variable. With a subquery or a join for each depth, it plans for seconds.
with
  marked -> if(startsWith(marked, '~'), substring(marked, 2), '') as text_of,
  (path, part) -> if(path = '' or part = '', path || part, path || '.' || part) as join_names,
  -- Returns the name, the unit and the key of the value in an object such as {"name": "t", "value": 20, "unit": "°C"}.
  fields -> (
    if(mapContains(fields, '~name'), fields['~name'], fields['~n']),
    if(mapContains(fields, '~unit'), fields['~unit'], fields['~u']),
    arrayFirst(key -> mapContains(fields, key), ['~value', '~v', '~vb', '~vs'])
  ) as description_of,
  (path, own, is_mapped) -> if(
    own.3 != '' and (startsWith(own.1, '~') or startsWith(own.2, '~') and path != '' or is_mapped and own.3 = '~value'),
    (join_names(path, text_of(own.1)), text_of(own.2), own.3),
    (path, '', '')
  ) as quantity_of,
  (quantity, fields) -> arrayMap(
    field -> if(
      field.1 = quantity.3, (quantity.1, field.2, quantity.2), (join_names(quantity.1, substring(field.1, 2)), field.2, '')
    ),
    arrayFilter(
      field -> quantity.3 = '' or field.1 not in ('~name', '~n', '~unit', '~u', '~bn', '~bt'),
      arrayZip(mapKeys(fields), mapValues(fields))
    )
  ) as nodes_in_object,
  element -> arrayMap(
    keys -> hasAny(keys, ['~name', '~n']) and hasAny(keys, ['~value', '~v', '~vb', '~vs']),
    [mapKeys(JSONExtract(element, 'Map(String, String)'))]
  )[1] as has_name,
  (path, array_unit, elements) -> arrayFilter(
    child -> length(elements) <= 100 or child.1 = path,
    arrayMap(
      (element, place) -> (if(has_name(element), path, path || '[' || toString(place - 1) || ']'), element, array_unit),
      elements, arrayEnumerate(elements)
    )
  ) as nodes_in_array,
  -- Replaces each object and array with the nodes in it.
  (nodes, is_mapped) -> arrayFlatten(arrayMap(
    node -> multiIf(
      startsWith(node.2, '{'),
      arrayMap(
        fields -> arrayMap(
          quantity -> nodes_in_object(quantity, fields),
          arrayMap(own -> quantity_of(node.1, own, is_mapped), [description_of(fields)])
        )[1],
        [JSONExtract(node.2, 'Map(String, String)')]
      )[1],
      startsWith(node.2, '['),
      nodes_in_array(node.1, node.3, JSONExtract(node.2, 'Array(String)')),
      [node]
    ),
    nodes
  )) as expand
select time, gateway, device, leaf.1 as series,
  multiIf(
    (if(startsWith(leaf.2, '~'), trimBoth(substring(leaf.2, 2), ' \t\r\n'), leaf.2) as sent) = 'true', 1,
    sent = 'false', 0,
    -- A text such as 007 or 12e4 is an identifier.
    (if(
      startsWith(leaf.2, '~'),
      match(sent, '^[-+]?(0|[1-9][0-9]{0,19}|([0-9]+[.][0-9]*|[.][0-9]+)([eE][-+]?[0-9]{1,3})?|[0-9]+[eE][-+][0-9]{1,3})$'),
      sent not in ('true', 'false', '')
    ) as is_number) and isFinite(toFloat64OrNull(trimLeft(sent, '+')) as number), number,
    null
  ) as value,
  if(is_number or match(sent, '^(null|(?i:[-+]?(nan|inf|infinity))|)$'), null, sent) as text,
  nullIf(if(leaf.3 != '', leaf.3, JSONExtractString(units, series)), '') as unit,
  summary_s
from (
  with
    JSONExtractString(extensions, 'tgseries') as mapped_name,
    JSONExtractString(extensions, 'mqtttopic') as topic,
    if(mapped_name != '' or type != 'mqtt.message', mapped_name, arrayStringConcat(arrayFilter(
      level -> level != device
        and level not in ('', 'devices', 'telemetry', 'reading', 'readings', 'events', 'data', 'state', 'json'),
      splitByChar('/', if(startsWith(topic || '/', device || '/'), substring(topic, length(device) + 1), topic))
    ), '/')) as prefix,
    -- JSONExtract drops the quotes of a text, so every text and key gets the mark ~ first.
    if(match(data, '^[[{]') and isValidJSON(data), replaceRegexpAll(data, '"((?:[^"\\\\]|\\\\.)*)"', '"~\\1"'), '~' || data)
      as json,
    multiIf(
      prefix != '' or match(json, '^([[][[:space:]]*)?[{]'), prefix,
      type not in ('', 'mqtt.message'), toString(type),
      match(topic, '[^/]$'), extract(topic, '[^/]+$'),
      'value'
    ) as name,
    expand([(name, json, '')], mapped_name != '') as depth_1
  select time, gateway, device, JSONExtractString(extensions, 'tgunits') as units, summary_s,
    expand(expand(expand(expand(expand(depth_1, false), false), false), false), false) as leaves
  from (
    -- With one expression for both, a condition on the device could not use the table's key.
    select time, gateway, subject as device, type, data, extensions, cast(null, 'Nullable(Int32)') as summary_s
    from {table} final where subject != ''
    union all
    select time, gateway, source as device, type, data, extensions, null from {table} final where subject = ''
    union all
    -- A summary becomes a list of named values, unless it has a correction.
    select time, gateway, subject, '',
      '[' || arrayStringConcat(arrayMap(
        (key, fields) -> '{"name":' || toJSONString(key)
          || ',"value":' || JSONExtractRaw(fields, if(JSONHas(fields, 'mean'), 'mean', 'last'))
          || ',"unit":' || toJSONString(JSONExtractString(fields, 'unit')) || '}',
        mapKeys(JSONExtract(data, 'series', 'Map(String, String)') as summarized), mapValues(summarized)
      ), ',') || ']',
      '', toInt32OrNull(JSONExtractString(extensions, 'tgwindow'))
    from {table} final
    where type = 'tidegate.summary' and JSONHas(extensions, 'tgwindow') and (gateway, subject, id) not in (
      select gateway, subject, JSONExtractString(data, 'corrects') from {table}
      where type = 'tidegate.summary' and JSONHas(data, 'corrects')
    )
  )
  -- A fetched raw event has a window too. Its readings are in a summary, and must not count twice.
  where data != '' and not JSONHas(extensions, 'tgwindow')
    -- Of the events that Tidegate makes, only the alarms of models are about a device.
    and (not startsWith(type, 'tidegate.') or JSONHas(extensions, 'tgmodel'))
)
array join leaves as leaf
where not match(leaf.2, '^[[{]') and length(series) <= 250
-- The default parser reads no document with an integer beyond 64 bits.
settings allow_simdjson = 0, precise_float_parsing = 1
