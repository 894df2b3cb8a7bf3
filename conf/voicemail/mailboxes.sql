-- Gives Asterisk a mailbox for every user of every tenant, without a list of them. sipherd decides who exists.
--
-- Asterisk looks each object up by its name. These views return a row for any name: a query of SQLite's tokenizer
-- table repeats its `input`, once per word. They cannot be listed, about which Asterisk logs a few warnings at its start.
CREATE VIRTUAL TABLE any_name USING fts3tokenize(simple);

CREATE VIEW voicemail AS
SELECT name.input AS mailbox, tenant.input AS context, '' AS password
FROM any_name AS name, any_name AS tenant
WHERE name.position = 0 AND tenant.position = 0;

-- A subscription to MWI names only the user, so its From selects an endpoint and an AoR named NAME@DOMAIN.
CREATE VIEW ps_endpoints AS
SELECT input AS id, input AS aors, 'none' AS context, 'yes' AS rewrite_contact
FROM any_name
WHERE position = 0 AND instr(input, '@');

CREATE VIEW ps_aors AS
SELECT input AS id, input AS mailboxes, substr(input, 1, instr(input, '@') - 1) AS voicemail_extension
FROM any_name
WHERE position = 0 AND instr(input, '@');
