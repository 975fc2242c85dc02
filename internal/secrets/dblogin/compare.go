package dblogin

import (
	"context"
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"
)

// compareTime bounds the optional part of a comparison, so that time is left for the extension.
const compareTime = 3 * time.Second

// ErrPartlyCompared says that a login has the rights of a new one, and that the rest is unknown. The session may have
// been closed.
var ErrPartlyCompared = errors.New("its settings and default privileges could not be compared with the group's")

// IsCurrent reports whether a login equals one that would be created now. A login that differs must be replaced and
// not corrected, because its open sessions would keep their settings.
func (s *Session) IsCurrent(ctx context.Context, id string) (current bool, err error) {
	err = s.stepOn(ctx, "examining", id, func(ctx context.Context, user string) (err error) {
		current, err = s.engine.hasCurrentRights(ctx, user)
		return err
	})
	p, hasDefaults := s.engine.(*postgres)
	if err != nil || !current || !hasDefaults {
		return current, err
	}

	ctx, cancel := context.WithTimeout(ctx, compareTime)
	defer cancel()
	if current, err = p.hasCurrentDefaults(ctx, Username(id)); err != nil {
		return false, fmt.Errorf("%w: %s", ErrPartlyCompared, s.reason(err))
	}
	return current, nil
}

// hasCurrentRights must agree with creation. A membership is read as JSON, because PostgreSQL 15 lacks two of its
// columns. A direct grant does not count if the object is the group's anyway, since migrations grant to CURRENT_USER.
func (p *postgres) hasCurrentRights(ctx context.Context, user string) (bool, error) {
	attributes, err := p.attributes(ctx)
	if err != nil {
		return false, err
	}
	gets := func(attribute string) string { return strconv.FormatBool(strings.Contains(attributes, attribute)) }

	return p.finds(ctx, `SELECT 1 FROM pg_roles r, pg_roles g WHERE r.rolname = $1 AND g.rolname = $2
		AND r.rolinherit AND NOT (r.rolsuper OR r.rolcreaterole OR r.rolreplication)
		AND r.rolcreatedb = $3::boolean AND r.rolbypassrls = $4::boolean
		AND (SELECT bool_and(roleid = g.oid AND NOT admin_option
				AND (to_jsonb(m) ->> 'inherit_option')::boolean IS NOT FALSE
				AND ((to_jsonb(m) ->> 'set_option')::boolean = $5::boolean) IS NOT FALSE)
			FROM pg_auth_members m WHERE member = r.oid)
		AND NOT EXISTS (SELECT FROM pg_shdepend granted
			WHERE refclassid = 'pg_authid'::regclass AND refobjid = r.oid AND deptype = 'a'
			AND NOT (classid = 'pg_namespace'::regclass AND has_schema_privilege(g.oid, objid, 'CREATE') IS TRUE
				AND dbid = (SELECT oid FROM pg_database WHERE datname = current_database()))
			AND NOT EXISTS (SELECT FROM pg_shdepend o WHERE o.deptype = 'o' AND o.refobjid IN (r.oid, g.oid)
				AND (o.dbid, o.classid, o.objid) = (granted.dbid, granted.classid, granted.objid)))`,
		user, p.target.Group, gets("CREATEDB"), gets("BYPASSRLS"), strconv.FormatBool(p.asGroup))
}

// hasCurrentDefaults gives a trial role the settings and default privileges of a new login, and compares the two. Only
// the server knows which of them it would accept, and in which form it would store them.
func (p *postgres) hasCurrentDefaults(ctx context.Context, user string) (bool, error) {
	// A new login would get the changes that this one has made to its own defaults.
	if err := p.handOverDefaults(ctx, user, quickly); raisedByTrigger(err) {
		return false, nil
	} else if err != nil {
		return false, err
	}

	model := Username(NewID())
	statements, _, err := p.defaults(ctx, model)
	if err != nil {
		return false, err
	}
	shares, err := p.needsSharing(ctx)
	if err != nil {
		return false, err
	}

	// Default privileges have no effect if the group cannot create objects. Release 0.5.0 copied them even then, so
	// comparing them would make an upgrade replace its logins.
	compareDefaultPrivileges := strconv.FormatBool(shares || p.asGroup)
	var descriptions []string
	err = p.beginTrial(ctx, model, statements)
	if err == nil {
		descriptions, err = p.column(ctx, `SELECT sha256(convert_to(json_build_array(
			CASE WHEN $4::boolean THEN `+defaultsOfRole+` END,
			(SELECT jsonb_agg(DISTINCT jsonb_build_array(setdatabase, c)) FROM pg_db_role_setting, unnest(setconfig) c
				WHERE setrole = r.oid))::text, 'UTF8'))
			FROM pg_roles r WHERE rolname IN ($2, $3)`, p.target.Group, user, model, compareDefaultPrivileges)
	}
	return len(descriptions) == 2 && descriptions[0] == descriptions[1], errors.Join(err, p.exec(ctx, "ROLLBACK"))
}

// beginTrial creates a role and runs the statements, in a transaction that the caller must roll back. The role does not
// join the group, because that would wait for any uncommitted GRANT of the group, and would hold up other grants.
func (p *postgres) beginTrial(ctx context.Context, model string, statements []string) error {
	return p.exec(ctx, append([]string{"BEGIN", "CREATE ROLE " + pgQuote(model), p.managing(model)}, statements...)...)
}

// mariaOwnGrant matches the lines of SHOW GRANTS that a login has without anybody's help. The creator of a routine gets
// these two privileges on it.
var mariaOwnGrant = regexp.MustCompile(`^GRANT (USAGE ON|EXECUTE, ALTER ROUTINE ON (PROCEDURE|FUNCTION)) `)

// hasCurrentRights leaves MariaDB's privileges within databases to extend, which makes them follow the group.
func (m *maria) hasCurrentRights(ctx context.Context, user string) (bool, error) {
	query := "SELECT Role FROM mysql.roles_mapping WHERE User = ? AND (Role <> ? OR Admin_option = 'Y')"
	if m.isMySQL {
		query = "SELECT FROM_USER FROM mysql.role_edges " +
			"WHERE TO_USER = ? AND (FROM_USER <> ? OR WITH_ADMIN_OPTION = 'Y')"
	}
	otherRoles, err := m.column(ctx, query, user, m.target.Group)
	if mariaDenied(err) { // early releases did not ask for SELECT ON mysql.*, and Inspect reports its absence
		return true, nil
	}
	if err != nil || len(otherRoles) > 0 {
		return false, err
	}

	grants, err := m.column(ctx, "SHOW GRANTS FOR "+account(user))
	if mariaDenied(err) {
		return true, nil
	}
	return !slices.ContainsFunc(grants, m.isExtraGrant), err
}

// isExtraGrant reports whether a line of SHOW GRANTS gives a login something that a new one would not get.
func (m *maria) isExtraGrant(line string) bool {
	if mariaDelegation.MatchString(line) {
		return true
	}
	copied := !m.isMySQL && mariaLocalGrant.MatchString(line)
	return mariaGrant.MatchString(line) && !mariaOwnGrant.MatchString(line) && !copied
}
