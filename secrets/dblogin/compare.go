package dblogin

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"
)

// compareTime bounds the optional part of a comparison, so that time is left for the extension.
const compareTime = 3 * time.Second

// ErrPartlyCompared says that a login has the rights of a new one, and no setting that could give it more. The rest is
// unknown. The session may have been closed.
var ErrPartlyCompared = errors.New("its settings and default privileges could not be compared with the group's")

// Difference says how a login differs from one that would be created now. Its text is for people.
type Difference string

// The differences. Only OtherSettings can be corrected, and Compare returns it only if nothing else differs.
const (
	NoDifference           Difference = ""
	OtherSettings          Difference = "its settings differ from the group's"
	OtherDefaultPrivileges Difference = "its default privileges differ from the group's"
	OtherRights            Difference = "its roles, attributes or grants differ from those of a new login"
	// Locked and Recreated follow from a login's Account, and are not returned by Compare.
	Locked    Difference = "its account is locked (NOLOGIN, CONNECTION LIMIT 0 or ACCOUNT LOCK)"
	Recreated Difference = "its role was created again, and may have lost its password"
)

// OtherProtectedSetting is a difference in a setting that cannot be corrected. It leaves out the value, which may be
// secret.
func OtherProtectedSetting(name string) Difference {
	return Difference(fmt.Sprintf("its setting %s differs from a new login's, and that setting affects privileges or "+
		"the management account may not change it", name))
}

// Compare compares a login with one that would be created now.
func (s *Session) Compare(ctx context.Context, id string) (Difference, error) {
	p, hasDefaults := s.engine.(*postgres)
	var sameRights bool
	var extraSettings []string
	err := s.stepOn(ctx, "examining", id, func(ctx context.Context, user string) (err error) {
		sameRights, err = s.engine.hasCurrentRights(ctx, user)
		if err == nil && hasDefaults {
			extraSettings, err = p.extraPrivilegeSettings(ctx, user)
		}
		return err
	})
	if err != nil || !sameRights {
		return OtherRights, err
	}
	if !hasDefaults {
		return NoDifference, nil
	}

	ctx, cancel := context.WithTimeout(ctx, compareTime)
	defer cancel()
	difference, _, err := p.compareDefaults(ctx, Username(id))
	switch {
	case err == nil:
		return difference, nil
	case len(extraSettings) > 0:
		return OtherProtectedSetting(extraSettings[0]), nil
	}
	return NoDifference, fmt.Errorf("%w: %s", ErrPartlyCompared, s.reason(err))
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

// privilegeSettings are the settings that change what a session may do. An open session keeps its settings, so a login
// with other values of these may have more privileges than a new one, even after they have been corrected.
var privilegeSettings = []string{
	"role", "session_authorization", "session_replication_role", "lo_compat_privileges", "allow_system_table_mods",
	"allow_in_place_tablespaces", "event_triggers",
}

// extraPrivilegeSettings names the login's privilegeSettings that a new login could not get with the same value. It
// only reads, because a login can make compareDefaults fail by holding a lock, and must gain no privileges from that.
func (p *postgres) extraPrivilegeSettings(ctx context.Context, user string) ([]string, error) {
	return p.column(ctx, `SELECT DISTINCT name FROM pg_db_role_setting own JOIN pg_roles r ON r.oid = setrole,
			unnest(setconfig) c, lower(split_part(c, '=', 1)) name
		WHERE rolname = $1 AND name = ANY (string_to_array($3, ',')) AND NOT CASE
			WHEN name IN ('role', 'session_authorization') THEN $4::boolean AND c = 'role=' || $2::text
			ELSE EXISTS (SELECT FROM pg_db_role_setting s JOIN pg_roles g ON g.oid = s.setrole
				WHERE g.rolname = $2::text AND s.setdatabase = own.setdatabase AND c = ANY (s.setconfig)) END
		ORDER BY name`, user, p.target.Group, strings.Join(privilegeSettings, ","), strconv.FormatBool(p.asGroup))
}

// digest has hashes of a role's defaults. A login chooses its own defaults, so it could make their text too long for
// the connection, and would then be extended without a comparison.
type digest struct {
	defaultPrivileges string
	settings          map[string]string // by name, in lower case
}

// differingSettings returns the sorted names of the settings in which two roles differ.
func (d digest) differingSettings(other digest) []string {
	all := maps.Clone(d.settings)
	maps.Copy(all, other.settings)
	return slices.DeleteFunc(slices.Sorted(maps.Keys(all)), func(name string) bool {
		return d.settings[name] == other.settings[name]
	})
}

func (p *postgres) digestOf(ctx context.Context, role string) (digest, error) {
	hashes, err := p.column(ctx, `SELECT sha256(convert_to(regexp_replace(`+defaultsOfRole+`, `+settingLines+`, ''),
		'UTF8')) FROM pg_roles r WHERE rolname = $2`, p.target.Group, role)
	if err != nil {
		return digest{}, err
	}
	if len(hashes) != 1 {
		return digest{}, fmt.Errorf("the role %s does not exist", pgQuote(role))
	}

	// A user setting for this database counts as one for all databases, as in forAllDatabases. An existing login may
	// have it in its original form, which must not outdate that login.
	rows, err := p.column(ctx, `SELECT
			encode(sha256(convert_to(jsonb_agg(DISTINCT jsonb_build_array(scope, c))::text, 'UTF8')), 'hex')
			|| ' ' || name
		FROM (SELECT DISTINCT ON (name, scope) name, scope, c
			FROM pg_db_role_setting JOIN pg_roles r ON r.oid = setrole LEFT JOIN pg_database d ON d.oid = setdatabase,
				unnest(setconfig) c, lower(split_part(c, '=', 1)) name,
				LATERAL (SELECT CASE WHEN datname = current_database() AND `+isUserSetting+`
					THEN 0::oid ELSE setdatabase END) applies(scope)
			WHERE rolname = $1 ORDER BY name, scope, setdatabase DESC) effective
		GROUP BY name`, role)
	d := digest{defaultPrivileges: hashes[0], settings: map[string]string{}}
	for _, row := range rows {
		hash, name, _ := strings.Cut(row, " ")
		d.settings[name] = hash
	}
	return d, err
}

// compareDefaults gives a trial role the settings and default privileges of a new login, and compares the two. Only
// the server knows which of them it would accept, and in which form it would store them. want describes the trial role.
func (p *postgres) compareDefaults(ctx context.Context, user string) (_ Difference, want digest, _ error) {
	// A new login would get the changes that this one has made to its own defaults.
	if err := p.handOverDefaults(ctx, user, quickly); raisedByTrigger(err) {
		return OtherDefaultPrivileges, digest{}, nil
	} else if err != nil {
		return NoDifference, digest{}, err
	}

	model := Username(NewID())
	statements, _, err := p.defaults(ctx, model)
	if err != nil {
		return NoDifference, digest{}, err
	}
	shares, err := p.needsSharing(ctx)
	if err != nil {
		return NoDifference, digest{}, err
	}

	err = p.beginTrial(ctx, model, statements)
	if err == nil {
		want, err = p.digestOf(ctx, model)
	}
	if err := errors.Join(err, p.exec(ctx, "ROLLBACK")); err != nil {
		return NoDifference, digest{}, err
	}
	have, err := p.digestOf(ctx, user)
	if err != nil {
		return NoDifference, digest{}, err
	}

	// Default privileges have no effect if the group cannot create objects. An existing login may have them even then,
	// and comparing them would replace that login for nothing.
	defaultPrivilegesMatter := shares || p.asGroup
	if defaultPrivilegesMatter && have.defaultPrivileges != want.defaultPrivileges {
		return OtherDefaultPrivileges, want, nil
	}

	differing := have.differingSettings(want)
	for _, name := range differing {
		if slices.Contains(privilegeSettings, name) {
			return OtherProtectedSetting(name), want, nil
		}
	}
	if len(differing) > 0 {
		return OtherSettings, want, nil
	}
	return NoDifference, want, nil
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
	// A login has the group's privileges only if the group is both granted to it and its default role. MySQL forgets
	// the default when the role is revoked or dropped, and granting the role again does not bring that back.
	queries := []string{
		"SELECT IF(Admin_option = 'Y', '', Role) FROM mysql.roles_mapping WHERE User = ?",
		"SELECT COALESCE(JSON_VALUE(Priv, '$.default_role'), '') FROM mysql.global_priv WHERE User = ?",
	}
	if m.isMySQL {
		queries = []string{
			"SELECT IF(WITH_ADMIN_OPTION = 'Y' OR FROM_HOST <> '%', '', FROM_USER) FROM mysql.role_edges " +
				"WHERE TO_USER = ?",
			"SELECT DEFAULT_ROLE_USER FROM mysql.default_roles WHERE USER = ?",
		}
	}
	for _, query := range queries {
		roles, err := m.column(ctx, query, user)
		if mariaDenied(err) { // early releases did not ask for SELECT ON mysql.*, and Inspect reports its absence
			continue
		}
		if err != nil || !slices.Equal(roles, []string{m.target.Group}) {
			return false, err
		}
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
