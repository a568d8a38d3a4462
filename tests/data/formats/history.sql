pragma user_version = 8;
CREATE TABLE gateways (
  name text primary key,
  entries integer not null,
  halvings integer not null,
  refused_ms integer,
  first_ms integer,
  minute_bytes integer not null,
  quarter_hour_bytes integer not null,
  hour_bytes integer not null,
  closed_minute_bytes integer not null,
  closed_quarter_hour_bytes integer not null,
  closed_hour_bytes integer not null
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
  level integer not null,
  series integer not null,
  number integer not null,
  buckets blob not null,
  unique (level, series, number)
);
CREATE TABLE files (
  id integer primary key,
  level integer not null,
  band integer not null,
  period integer not null,
  name text not null,
  bytes integer not null,
  crc integer not null,
  row_bytes integer not null,
  unique (level, band, period)
);
CREATE TABLE file_shares (
  file integer,
  gateway text,
  bytes integer not null,
  first_number integer not null,
  last_number integer not null,
  primary key (file, gateway)
) without rowid;
CREATE TABLE deletions (
  file integer,
  series integer,
  first_number integer,
  end_number integer,
  primary key (file, series, first_number, end_number)
) without rowid;
CREATE TABLE room (
  id integer primary key,
  peak_bytes integer not null
);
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
insert into gateways values ('press-7', 2, 0, NULL, 1797994800000, 106, 106, 86, 0, 0, 0);
insert into devices values (1, 'pump-3', 'press-7', 1798002000000, NULL, NULL, 1798002000000);
insert into series values (1, 1, 'bar', 'bar', 1797994800000, 1797998400000, '1', 1.0, 1797998400000, 0, '[{"unit":"bar","first_ms":1797994800000,"last_ms":1797998400000}]');
insert into blocks values (0, 1, 1997772, X'00050301000020DA8C3286');
insert into blocks values (0, 1, 1997776, X'00050301000010DD8A7CA1');
insert into blocks values (1, 1, 249721, X'04050301000020E6C0DD80');
insert into blocks values (1, 1, 249722, X'0005030100001020BE3643');
insert into blocks values (2, 1, 41620, X'03050301000020040503010000104DFEA3DB');
insert into room values (1, 94208);
insert into activity values (1, 1797994800000, 1797998400000);
insert into tables values (1, '[{"gateway":"*","device":"*","series":"*","no_value":[-999.0]}]');
insert into bookmarks values ('telemetry', '{"finished":[[0,1]],"unfinished":[],"catch_up":null}');
insert into checksum values (8, 253106424);
