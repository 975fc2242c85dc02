package dblogin

import (
	"context"
	"encoding/json"
	"slices"
	"strconv"
	"strings"
)

// What a login sets up must outlast it. REASSIGN OWNED hands over its objects, but not the row security policies that
// name it, nor its defaults: its default privileges and its settings. A login begins with a copy of the group's
// defaults, which an admin may change meanwhile. So the comment on its role records that copy, and the group gets only
// the login's own changes.

const (
	// defaultsHeader begins the comment. $1 is the group.
	defaultsHeader = `format('Countersign: the defaults of this login of role %s in database %s, format 1.',
		(SELECT oid FROM pg_roles WHERE rolname = $1), (SELECT oid FROM pg_database WHERE datname = current_database()))`

	// defaultsOfRole describes the role r, with a roleDefault on each further line. The third part is what PostgreSQL
	// assumes in the absence of a row.
	defaultsOfRole = `(SELECT concat_ws(chr(10), ` + defaultsHeader + `,
		string_agg(line::text, chr(10) ORDER BY line::text COLLATE "C")) FROM (
		SELECT json_build_array('SET', setdatabase::text, split_part(c, '=', 1), substr(c, strpos(c, '=') + 1), '')
			FROM pg_db_role_setting, unnest(setconfig) c WHERE setrole = r.oid
		UNION ALL SELECT json_build_array(defaclobjtype::text, defaclnamespace::text, privilege_type, grantee::text,
			is_grantable::text) FROM pg_default_acl, aclexplode(defaclacl)
			WHERE defaclrole = r.oid AND grantee <> r.oid AND pg_get_userbyid(grantee) <> $1
		UNION ALL SELECT json_build_array(type, '0', privilege, '0', 'false')
			FROM (VALUES ('f', 'EXECUTE'), ('T', 'USAGE')) built_in(type, privilege) WHERE NOT EXISTS (SELECT
				FROM pg_default_acl WHERE defaclrole = r.oid AND defaclnamespace = 0 AND defaclobjtype::text = type)
	) lines(line))`

	// changedDefaults finds the group's logins whose defaults differ from their comment: $2, or any if that is empty.
	// The bounds keep a login from breaking the broker's connection with a huge answer. Changed settings come first,
	// so that the logins that an event trigger holds up cannot crowd them out.
	changedDefaults = `SELECT json_build_object('User', rolname, 'Was', was, 'Now', now) FROM (
		SELECT rolname, description AS was, ` + defaultsOfRole + ` AS now FROM pg_roles r
		JOIN pg_shdescription ON objoid = r.oid AND classoid = 'pg_authid'::regclass
		WHERE rolname ~ '^cs_[a-z2-7]{26}$' AND $2 IN ('', rolname::text)
			AND split_part(description, chr(10), 1) = ` + defaultsHeader + ` OFFSET 0
	) logins WHERE was <> now AND octet_length(was) + octet_length(now) < 128 * 1024
	ORDER BY substring(was, ` + settingLines + `) IS NOT DISTINCT FROM substring(now, ` + settingLines + `) LIMIT 5`

	// settingLines matches all settings of a description.
	settingLines = `E'(?:\n\\["SET"[^\n]*)+'`

	// handOverBatch is how many logins one attempt hands over.
	handOverBatch = 5

	// briefLocks makes a transaction give up early, because the application's queries would queue behind its locks.
	briefLocks = "SET LOCAL lock_timeout = '100ms'"
	// quickly is for a transaction that something more urgent waits for.
	quickly = briefLocks + "; SET LOCAL statement_timeout = '1s'"
)

// roleDefault is a setting: "SET", its database's OID, its name and its value. Or it is a default privilege: the
// object's type, its schema's OID, the privilege, the grantee's OID, and whether that may grant it. OID 0 means all.
type roleDefault [5]string

var objectKinds = map[string]string{
	"r": "TABLES", "S": "SEQUENCES", "f": "FUNCTIONS", "T": "TYPES", "n": "SCHEMAS", "L": "LARGE OBJECTS",
}

// onlyIn returns the defaults that one description has and the other lacks.
func onlyIn(one, other string) (out []roleDefault) {
	others := strings.Split(other, "\n")
	for line := range strings.SplitSeq(one, "\n") {
		var d roleDefault
		if !slices.Contains(others, line) && json.Unmarshal([]byte(line), &d) == nil {
			out = append(out, d)
		}
	}
	return out
}

// oidNames resolves OIDs.
type oidNames struct {
	Databases, Schemas, Roles map[string]string
	// Owner says that the group owns the database, and so may change the settings of all its sessions anyway.
	Owner bool
}

// statement returns what gives the group a default or takes it away, or "" if that is not to be done.
func (n *oidNames) statement(group string, d roleDefault, give bool) string {
	if d[0] == "SET" {
		s := setting{n.Databases[d[1]], d[2], d[3]}
		switch {
		case !n.Owner || s.switchesRole() || s.Database == "" && d[1] != "0":
			return ""
		case give:
			return s.set(group)
		}
		return s.reset(group)
	}
	kind, schema, grantee := objectKinds[d[0]], n.Schemas[d[1]], n.Roles[d[3]]
	isKeyword := d[2] != "" && !strings.ContainsFunc(d[2], func(r rune) bool { return r < 'A' || r > 'Z' })
	if kind == "" || !isKeyword || schema == "" && d[1] != "0" || grantee == "" && d[3] != "0" {
		return ""
	}
	alter, to := "ALTER DEFAULT PRIVILEGES FOR ROLE "+pgQuote(group), "PUBLIC"
	if schema != "" {
		alter += " IN SCHEMA " + pgQuote(schema)
	}
	if grantee != "" {
		to = pgQuote(grantee)
	}
	if !give {
		return alter + " REVOKE " + d[2] + " ON " + kind + " FROM " + to
	}
	if d[4] == "true" {
		to += " WITH GRANT OPTION"
	}
	return alter + " GRANT " + d[2] + " ON " + kind + " TO " + to
}

func (p *postgres) namesOf(ctx context.Context, defaults []roleDefault) (*oidNames, error) {
	var oids []string
	for _, d := range defaults {
		if oids = append(oids, d[1]); d[0] != "SET" {
			oids = append(oids, d[3])
		}
	}
	row, err := p.column(ctx, `SELECT json_build_object(
		'Databases', (SELECT json_object_agg(oid, datname) FROM pg_database WHERE oid::text = ANY (oids)),
		'Schemas', (SELECT json_object_agg(oid, nspname) FROM pg_namespace WHERE oid::text = ANY (oids)),
		'Roles', (SELECT json_object_agg(oid, rolname) FROM pg_roles WHERE oid::text = ANY (oids)),
		'Owner', (SELECT pg_has_role($1::name, datdba, 'USAGE') FROM pg_database WHERE datname = current_database()))
		FROM string_to_array($2, ',') oids`, p.target.Group, strings.Join(oids, ","))
	if err != nil {
		return nil, err
	}
	names := &oidNames{}
	return names, json.Unmarshal([]byte(strings.Join(row, "")), names)
}

func commenting(user, text string) string {
	return "COMMENT ON ROLE " + pgQuote(user) + " IS " + pgLiteral(text)
}

// recordDefaults notes the defaults with which a new login begins.
func (p *postgres) recordDefaults(ctx context.Context, user string) error {
	now, err := p.column(ctx, "SELECT "+defaultsOfRole+" FROM pg_roles r WHERE rolname = $2", p.target.Group, user)
	if err != nil {
		return err
	}
	return p.exec(ctx, commenting(user, strings.Join(now, "")))
}

// handOverDefaults repeats for the group the changes that a login has made to its own defaults since the last call.
// If user is empty, it does so for any logins. Each transaction begins with the statements in first.
func (p *postgres) handOverDefaults(ctx context.Context, user string, first ...string) error {
	rows, err := p.column(ctx, changedDefaults, p.target.Group, user)
	if err == nil && len(rows) > 0 {
		err = p.inherit(ctx, p.target.Group)
	}
	if err != nil {
		return err
	}

	var blocked error
	for _, row := range rows {
		var login struct{ User, Was, Now string }
		if err := json.Unmarshal([]byte(row), &login); err != nil {
			return err
		}

		// Settings run no event triggers, so they must not wait for default privileges that a trigger holds up.
		between := withSettingsOf(login.Was, login.Now)
		if err := p.repeatChanges(ctx, login.User, login.Was, between, first); err != nil {
			return err
		}
		if err := p.repeatChanges(ctx, login.User, between, login.Now, first); raisedByTrigger(err) {
			blocked = err
		} else if err != nil {
			return err
		}
	}
	return blocked
}

// withSettingsOf returns a description with the settings of the other one in place of its own.
func withSettingsOf(one, other string) string {
	isSetting := func(line string) bool { return strings.HasPrefix(line, `["SET"`) }
	lines := slices.DeleteFunc(strings.Split(one, "\n"), isSetting)
	for line := range strings.SplitSeq(other, "\n") {
		if isSetting(line) {
			lines = append(lines, line)
		}
	}

	slices.Sort(lines) // the header sorts first
	return strings.Join(lines, "\n")
}

// repeatChanges gives the group the difference between two descriptions of a login, and records the second one.
func (p *postgres) repeatChanges(ctx context.Context, user, was, now string, first []string) error {
	if was == now {
		return nil
	}

	removed := onlyIn(was, now)
	changes := slices.Concat(removed, onlyIn(now, was))
	names, err := p.namesOf(ctx, changes)
	if err != nil {
		return err
	}

	statements := append(slices.Clone(first), unlessRefused(commenting(user, now)))
	for i, d := range changes {
		if s := names.statement(p.target.Group, d, i >= len(removed)); s != "" {
			statements = append(statements, unlessRefused(s))
		}
	}
	return p.exec(ctx, statements...)
}

// handOverPolicies puts the group in the login's place in row security policies, which DROP OWNED would delete.
func (p *postgres) handOverPolicies(ctx context.Context, user string, first ...string) error {
	statements, err := p.column(ctx, `SELECT format('ALTER POLICY %I ON %s TO %s', polname, polrelid::regclass,
		(SELECT string_agg(CASE id WHEN r.oid THEN quote_ident($2) ELSE id::regrole::text END, ', ' ORDER BY n)
			FROM unnest(polroles) WITH ORDINALITY roles(id, n)))
		FROM pg_policy, pg_roles r WHERE rolname = $1 AND r.oid = ANY (polroles) LIMIT 10000`, user, p.target.Group)
	if err != nil || len(statements) == 0 {
		return err
	}
	for i, s := range statements {
		statements[i] = unlessRefused(s)
	}
	return p.exec(ctx, slices.Concat(first, statements)...)
}

// reassigning lists the statements that give the objects of the login $1 to the group $2, and that complete a
// revocation of the owner's own privileges, such as on an append-only table. The two roles each have their own set on a
// new object, and REASSIGN OWNED unites them. A migration revokes from the first, as CURRENT_USER, and a dump from the
// second, by name. What the group lacks on an object that is older than the login, or on which it has nothing, may
// never have been granted. Schemas come last, because a new owner needs CREATE on them.
//
// Another handover may commit before these statements run. A table's REVOKE is then skipped, because it would also
// take the privileges on columns that the group has just got from the login. Each REVOKE follows its condition and a
// semicolon.
const reassigning = `WITH objects(oid, owner, acl, name, last) AS (
		SELECT oid, relowner, relacl, CASE relkind WHEN 'S' THEN 'SEQUENCE ' ELSE 'TABLE ' END || oid::regclass, false
			FROM pg_class
		UNION ALL SELECT oid, proowner, proacl, 'ROUTINE ' || oid::regprocedure, false FROM pg_proc
		UNION ALL SELECT oid, typowner, typacl, 'TYPE ' || oid::regtype, false FROM pg_type
		UNION ALL SELECT oid, nspowner, nspacl, 'SCHEMA ' || oid::regnamespace, true FROM pg_namespace)
	(SELECT CASE WHEN o.name NOT LIKE 'TABLE %' THEN 'true' ELSE
		format('EXISTS (SELECT FROM pg_catalog.pg_class WHERE oid = %s AND relowner = %s)', o.oid, login.oid)
		END || ';' || revoking, CASE WHEN last THEN 3 ELSE 1 END
	FROM pg_roles login, pg_roles g, objects o, aclexplode(o.acl) held,
		format('REVOKE %s ON %s FROM %I', held.privilege_type, o.name,
			CASE WHEN last THEN g.rolname ELSE pg_get_userbyid(held.grantee) END) revoking
	WHERE login.rolname = $1::name AND g.rolname = $2::name AND o.owner = login.oid AND held.grantor = login.oid
		AND held.grantee IN (login.oid, g.oid)
		AND (SELECT count(DISTINCT grantee) FROM aclexplode(o.acl)
			WHERE grantee IN (login.oid, g.oid) AND privilege_type = held.privilege_type) = 1
		AND (held.grantee = g.oid OR o.oid > login.oid AND g.oid IN (SELECT grantee FROM aclexplode(o.acl))
			AND EXISTS (SELECT FROM pg_default_acl WHERE defaclrole = login.oid))
	LIMIT 10000)
	UNION ALL SELECT format('REASSIGN OWNED BY %I TO %I', $1::name, $2::name), 2 ORDER BY 2`

// handOverObjects gives the login's objects to the group, in one transaction with the statements in first.
func (p *postgres) handOverObjects(ctx context.Context, user string, first ...string) error {
	statements, err := p.column(ctx, reassigning, user, p.target.Group)
	if err != nil {
		return err
	}
	for i, s := range statements {
		if !strings.HasPrefix(s, "REASSIGN ") { // its object may be gone by now
			condition, revoking, _ := strings.Cut(s, ";")
			statements[i] = unlessRefusedWhen(condition, revoking)
		}
	}
	return p.exec(ctx, slices.Concat(first, statements)...)
}

// handOverEarly gives the group what its live logins have set up, so that the next login can build on it. A failure,
// such as on a busy table, must not hold up that login, and the owner's drop makes up for it.
func (p *postgres) handOverEarly(ctx context.Context) {
	owners, _ := p.owners(ctx, "true", handOverBatch)
	for _, owner := range owners {
		p.tryHandOver(ctx, owner, quickly)
	}
	_ = p.handOverDefaults(ctx, "", quickly)
}

// owners returns some of the group's logins r that meet a condition and have something to hand over. It picks them at
// random, so that those whose tables stay locked cannot crowd out the others.
func (p *postgres) owners(ctx context.Context, condition string, limit int) ([]string, error) {
	// In a single query, the planner expects a login to own as much as the group, and scans all objects of the server.
	logins, err := p.column(ctx, `SELECT r.oid::text FROM pg_roles r JOIN pg_auth_members m ON m.member = r.oid
		JOIN pg_roles g ON g.oid = m.roleid WHERE g.rolname = $1 AND r.rolname ~ '^cs_[a-z2-7]{26}$'`, p.target.Group)
	if err != nil || len(logins) == 0 {
		return nil, err
	}
	return p.column(ctx, `SELECT r.rolname FROM pg_shdepend s JOIN pg_roles r ON r.oid = s.refobjid
		JOIN pg_database d ON d.oid = s.dbid
		LEFT JOIN pg_class c ON s.classid = 'pg_class'::regclass AND c.oid = s.objid
		WHERE s.deptype IN ('o', 'r') AND s.classid NOT IN ('pg_default_acl'::regclass, 'pg_user_mapping'::regclass)
		AND d.datname = current_database() AND c.relpersistence IS DISTINCT FROM 't'
		AND s.refclassid = 'pg_authid'::regclass AND s.refobjid = ANY (string_to_array($1, ',')::oid[])
		AND `+condition+`
		GROUP BY r.rolname ORDER BY random() LIMIT $2`, strings.Join(logins, ","), strconv.Itoa(limit))
}

// tryHandOver gives a login's objects and policies to the group, unless they are in use.
func (p *postgres) tryHandOver(ctx context.Context, owner, timeouts string) {
	if held, err := p.lastingLock(ctx, owner, drainTime); err != nil || held != "" {
		return
	}
	_ = p.inherit(ctx, p.target.Group)
	_ = p.handOverPolicies(ctx, owner, timeouts)
	_ = p.handOverObjects(ctx, owner, timeouts)
}
