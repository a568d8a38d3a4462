pragma user_version = 7;
CREATE TABLE gateways (
  name text primary key,
  entries integer not null,
  halvings integer not null,
  refused_ms integer,
  first_ms integer,
  minute_bytes integer not null,
  quarter_hour_bytes integer not null,
  hour_bytes integer not null
) without rowid;
CREATE TABLE devices (
  id integer primary key,
  name text not null,
  gateway text not null,
  seen_ms integer not null,
  clock_offset_ms integer,
  omission text,
  omission_ms integer,
  unique (name, gateway)
);
CREATE INDEX devices_of_gateway on devices (gateway, name);
CREATE TABLE series (
  id integer primary key,
  device integer not null,
  name text not null,
  unit text,
  first_ms integer not null,
  at_ms integer not null,
  text text not null,
  number real,
  unit_ms integer,
  is_state integer not null,
  unit_periods text,
  unique (device, name)
);
CREATE TABLE blocks (
  series integer,
  level integer,
  number integer,
  buckets blob not null,
  primary key (series, level, number)
) without rowid;
CREATE TABLE activity (
  device integer,
  min_ms integer,
  max_ms integer not null,
  primary key (device, min_ms)
) without rowid;
CREATE TABLE deaths (
  device integer,
  at_ms integer,
  prefix text,
  notice text,
  primary key (device, at_ms, prefix)
) without rowid;
CREATE TABLE repairs (
  position integer primary key,
  series integer not null unique,
  first_slot integer not null,
  end_slot integer not null
);
CREATE TABLE erasures (
  id text primary key
) without rowid;
CREATE TABLE tables (
  id integer primary key,
  json text not null
);
CREATE TABLE bookmarks (
  lane text primary key,
  json text not null
) without rowid;
CREATE TABLE checksum (
  version integer not null,
  sum integer not null
);
insert into gateways values ('press-7', 2, 0, NULL, 1797994800000, 50, 32, 56);
insert into devices values (1, 'pump-3', 'press-7', 1798002000000, NULL, NULL, 1798002000000);
insert into series values (1, 1, 'bar', 'bar', 1797994800000, 1797998400000, '1', 1.0, 1797998400000, 0, '[{"unit":"bar","first_ms":1797994800000,"last_ms":1797998400000}]');
insert into blocks values (1, 0, 936455, X'140503010000205174A90F');
insert into blocks values (1, 0, 936457, X'100503010000109B784C30');
insert into blocks values (1, 1, 83240, X'0C05030100002010050301000010CD5904F9');
insert into blocks values (1, 2, 20810, X'0305030100002004050301000010EFEDA36B');
insert into activity values (1, 1797994800000, 1797998400000);
insert into tables values (1, '[{"gateway":"*","device":"*","series":"*","no_value":[-999.0]}]');
insert into bookmarks values ('telemetry', '{"finished":[[0,1]],"unfinished":[],"catch_up":null}');
insert into checksum values (7, 1805447313);
