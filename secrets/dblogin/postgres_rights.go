package dblogin

import (
	"context"
	"fmt"
	"slices"
	"strings"
)

// needsSharing reports whether logins are expected to own objects. The others get no default privileges, because a dump
// names every role that has some, and cannot be restored without that role. Creating a large object takes no privilege,
// so the only sign of that use is that the group has some.
func (p *postgres) needsSharing(ctx context.Context) (bool, error) {
	if p.asGroup {
		return false, nil
	}
	if canCreate, err := p.groupCanCreate(ctx); canCreate || err != nil {
		return canCreate, err
	}
	return p.finds(ctx, `SELECT 1 FROM pg_shdepend WHERE current_setting('server_version_num')::int >= 180000
		AND dbid = (SELECT oid FROM pg_database WHERE datname = current_database())
		AND classid = 'pg_largeobject'::regclass AND deptype = 'o' AND refclassid = 'pg_authid'::regclass
		AND refobjid = (SELECT oid FROM pg_roles WHERE rolname = $1) LIMIT 1`, p.target.Group)
}

// sharing returns the statements after which a login's new objects have the privileges that they would have if the
// group had created them: all for the group, and the group's default privileges for others. It returns none if an event
// trigger would make them fail.
func (p *postgres) sharing(ctx context.Context, user string) ([]string, error) {
	clauses, err := p.sharingClauses(ctx)
	if err != nil {
		return nil, err
	}
	blocked, err := p.trySharing(ctx, clauses)
	if err != nil {
		return nil, err
	}
	if blocked == nil {
		return alteringDefaults(user, clauses), nil
	}

	if restricts, err := p.groupRestrictsPublic(ctx); !restricts {
		return nil, err
	}
	return nil, fmt.Errorf("cannot copy the group's default privileges, which restrict PUBLIC: %w", blocked)
}

// sharingClauses returns what follows ALTER DEFAULT PRIVILEGES in each of those statements.
func (p *postgres) sharingClauses(ctx context.Context) ([]string, error) {
	if needed, err := p.needsSharing(ctx); !needed {
		return nil, err
	}
	return p.column(ctx, `WITH
		kinds(type, kind) AS (VALUES ('r', 'TABLES'), ('S', 'SEQUENCES'), ('f', 'FUNCTIONS'), ('T', 'TYPES'),
			('n', 'SCHEMAS')
			UNION ALL SELECT 'L', 'LARGE OBJECTS' WHERE current_setting('server_version_num')::int >= 180000),
		defaults AS (SELECT kind, nspname, defaclacl FROM pg_default_acl JOIN kinds ON type = defaclobjtype::text
			JOIN pg_roles r ON r.oid = defaclrole LEFT JOIN pg_namespace n ON n.oid = defaclnamespace
			WHERE rolname = $1::name)
		SELECT format('REVOKE ALL ON %s FROM PUBLIC', kind), 1 FROM defaults WHERE nspname IS NULL
		UNION ALL SELECT format('GRANT ALL ON %s TO %I', kind, $1::name), 2 FROM kinds
		UNION ALL SELECT format('%s GRANT %s ON %s TO %s%s', 'IN SCHEMA ' || quote_ident(nspname), privilege_type, kind,
			CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END,
			CASE WHEN is_grantable THEN ' WITH GRANT OPTION' END), 3 FROM defaults, aclexplode(defaclacl)
		ORDER BY 2`, p.target.Group)
}

func alteringDefaults(user string, clauses []string) (statements []string) {
	for _, clause := range clauses {
		statements = append(statements, "ALTER DEFAULT PRIVILEGES FOR ROLE "+pgQuote(user)+" "+clause)
	}
	return statements
}

// attributes returns the options of CREATE ROLE that copy the group's CREATEDB and BYPASSRLS, which are not inherited.
// It warns of those that the broker cannot give. Before PostgreSQL 16 a broker without CREATEDB could give it, but
// could then not hand over the login's databases.
func (p *postgres) attributes(ctx context.Context) (options string, err error) {
	p.warnings = nil
	if p.asGroup { // the attributes of a session's current role apply
		return "", nil
	}
	found, err := p.column(ctx, `SELECT a.attribute || CASE WHEN b.rolsuper OR a.allowed THEN '' ELSE ' withheld' END
		FROM pg_roles g, pg_roles b, LATERAL (VALUES ('CREATEDB', g.rolcreatedb, b.rolcreatedb),
			('BYPASSRLS', g.rolbypassrls, b.rolbypassrls AND current_setting('server_version_num')::int >= 160000)
		) a(attribute, wanted, allowed) WHERE g.rolname = $1 AND b.rolname = current_user AND a.wanted`, p.target.Group)
	for _, name := range []string{"CREATEDB", "BYPASSRLS"} {
		if slices.Contains(found, name) {
			options += " " + name
		} else if slices.Contains(found, name+" withheld") {
			advice := "to let the management account grant it, run this SQL: `ALTER ROLE " + pgQuote(p.target.User) +
				" " + name + "`"
			if name == "BYPASSRLS" && !p.hasGrantOptions() {
				advice = "give the group a row security policy that allows all rows instead, and then run this SQL: " +
					"`ALTER ROLE " + pgQuote(p.target.Group) + " NOBYPASSRLS`"
			}
			problem, losesRows := "logins do not get the group's "+name+" attribute", name == "BYPASSRLS"
			if losesRows {
				problem += ", so their queries can silently return fewer rows"
			}
			p.warnings = append(p.warnings, Advice{Problem: problem, Remedy: advice, Wrong: losesRows})
		}
	}
	return options, err
}

// checkGroup refuses a group through which a login could keep access. Whoever acts as a role may set its password, so
// LOGIN is as dangerous as CREATEROLE.
func (p *postgres) checkGroup(ctx context.Context) error {
	found, err := p.column(ctx, `SELECT format('%I, which %s', rolname, power) FROM (SELECT rolname, CASE
		WHEN rolsuper OR rolname IN ('rds_superuser', 'cloudsqlsuperuser', 'azure_pg_admin') THEN 'is an administrator'
		WHEN rolcreaterole THEN 'has CREATEROLE'
		WHEN rolcanlogin THEN 'has LOGIN'
		WHEN rolreplication THEN 'has REPLICATION'
		WHEN rolname = 'pg_execute_server_program' THEN 'may run programs on the server'
		WHEN rolname IN ('pg_read_server_files', 'pg_write_server_files')
			OR has_function_privilege(r.oid, 'lo_export(oid, text)', 'EXECUTE') THEN 'may use files on the server'
		WHEN EXISTS (SELECT FROM pg_auth_members WHERE member = r.oid AND admin_option) THEN 'may grant roles'
		END AS power FROM pg_roles r WHERE pg_has_role($1::name, r.oid, 'MEMBER')) roles WHERE power IS NOT NULL`,
		p.target.Group)
	if len(found) > 0 {
		return powerfulGroup{fmt.Errorf("the database role %s is too privileged for temporary logins. It can act as "+
			"%s, so a login could keep access after its lease expires. Set --group to a role that has privileges on "+
			"its data only",
			pgQuote(p.target.Group), found[0])}
	}
	return err
}

func (p *postgres) hasClaim(ctx context.Context, user string) (bool, error) {
	return p.finds(ctx, "SELECT 1 FROM pg_stat_activity WHERE application_name = $1 AND pid <> pg_backend_pid()", user)
}

// members includes expired and locked logins, because their open sessions go on, and an expiry applies only to the
// password. It also includes the management account's logins that are in no group any more, because a session that has
// switched to the group keeps its privileges.
func (p *postgres) members(ctx context.Context) ([]string, error) {
	return p.column(ctx, `SELECT pg_get_userbyid(member) FROM pg_auth_members WHERE pg_get_userbyid(roleid) = $1
		UNION SELECT pg_get_userbyid(roleid) FROM pg_auth_members managed WHERE pg_get_userbyid(member) = current_user
			AND NOT EXISTS (SELECT FROM pg_auth_members WHERE member = managed.roleid) ORDER BY 1`, p.target.Group)
}

func (p *postgres) canEnd(ctx context.Context, users []string) error {
	if !p.hasGrantOptions() {
		return nil
	}
	foreign, err := p.column(ctx, `SELECT rolname FROM pg_roles WHERE rolname = ANY (string_to_array($1, ','))
		AND NOT pg_has_role(oid, 'USAGE WITH ADMIN OPTION')`, strings.Join(users, ","))
	if len(foreign) > 0 {
		return fmt.Errorf("the new management account cannot drop %d of the existing logins, such as %s. In "+
			"PostgreSQL, grant the previous management account's role to %s. Alternatively, grant the new account "+
			"each login's role WITH ADMIN OPTION. Revoke the grant once those logins are gone",
			len(foreign), foreign[0], pgQuote(p.target.User))
	}
	return err
}

func (p *postgres) signIn(ctx context.Context, user, password string) error {
	t := p.target
	t.User, t.NoCleartext = user, false // that rule is for the management account, and this login is dropped at once
	login, err := openPostgres(ctx, t, password)
	if err == nil {
		login.close()
	}
	return err
}

func (p *postgres) shortcomings() (texts []string) {
	for _, advice := range p.warnings {
		texts = append(texts, advice.Text())
	}
	return texts
}
