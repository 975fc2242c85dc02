package dblogin

import (
	"context"
	"fmt"
	"slices"
	"strings"
)

// MaintenanceDatabase is where the management account can still lock logins and end their sessions when their own
// database turns it away. Roles and sessions belong to the whole server.
const MaintenanceDatabase = "postgres"

func (p *postgres) inspect(ctx context.Context) (found Setup, _ error) {
	// The attributes come first, so that no other failure can hide a reason to refuse the database.
	if _, err := p.attributes(ctx); err != nil {
		return found, err
	}
	found.Advice = slices.Clone(p.warnings)

	for _, advise := range []func(context.Context) (*Advice, error){
		p.adviseOnPasswordExpiry, p.adviseOnConnectPrivilege, p.adviseOnTables,
		p.adviseOnConnections, p.adviseOnDatabaseLimit, p.adviseOnOwner, p.adviseOnAdminOption, p.adviseOnMigrations,
		p.adviseOnReplicas, p.adviseOnLargeObjects, p.adviseOnDroppedRoles, p.adviseOnEventTriggers,
	} {
		advice, err := advise(ctx)
		if err != nil {
			return found, err
		}
		if advice != nil {
			found.Advice = append(found.Advice, *advice)
		}
	}
	users, err := p.members(ctx)
	if err != nil {
		return found, err
	}
	found.Logins = idsOf(users)

	users, err = p.column(ctx, `SELECT rolname FROM pg_roles r WHERE rolname ~ '^cs_' AND rolcanlogin
		AND NOT EXISTS (SELECT FROM pg_auth_members WHERE member = r.oid)`)
	if err != nil {
		return found, err
	}
	found.WithoutGroup = idsOf(users)

	withheld, err := p.adviseOnSettings(ctx)
	found.Advice = append(found.Advice, withheld...)
	return found, err
}

func (p *postgres) dependents(context.Context) (map[string]string, error) { return nil, nil }

// adviseOnConnectPrivilege finds a group whose logins cannot connect. Creating and extending them still succeeds if the
// management account has the privilege in its own right.
func (p *postgres) adviseOnConnectPrivilege(ctx context.Context) (*Advice, error) {
	lacks, err := p.finds(ctx, "SELECT 1 WHERE NOT has_database_privilege($1::name, current_database(), 'CONNECT')",
		p.target.Group)
	if !lacks {
		return nil, err
	}

	group := pgQuote(p.target.Group)
	return &Advice{
		Fault:   true,
		Problem: fmt.Sprintf("the role %s may not connect to the database, so its logins cannot open sessions", group),
		Remedy: fmt.Sprintf("unless you mean to keep them out, run this SQL as an administrator: `GRANT CONNECT ON "+
			"DATABASE %s TO %s;`", pgQuote(p.target.Database), group),
	}, nil
}

// adviseOnTables finds a group that can use none of the tables, as when they belong to the application's old account.
// That may be intended if the group has yet to create its own, only monitors, or calls SECURITY DEFINER routines.
func (p *postgres) adviseOnTables(ctx context.Context) (*Advice, error) {
	example, err := p.column(ctx, `WITH tables AS NOT MATERIALIZED (SELECT c.oid, relnamespace FROM pg_class c
			JOIN pg_namespace n ON n.oid = relnamespace
			WHERE relkind IN ('r', 'p', 'v', 'm', 'f') AND nspname !~ '^(pg_|information_schema$)'
			AND NOT EXISTS (SELECT FROM pg_depend
				WHERE classid = 'pg_class'::regclass AND objid = c.oid AND deptype = 'e'))
		SELECT oid::regclass FROM tables WHERE NOT EXISTS (SELECT FROM tables
			WHERE has_schema_privilege($1::name, relnamespace, 'USAGE')
			AND (has_any_column_privilege($1::name, oid, 'SELECT, INSERT, UPDATE')
				OR has_table_privilege($1::name, oid, 'DELETE, TRUNCATE'))) ORDER BY 1 LIMIT 1`, p.target.Group)
	if len(example) == 0 {
		return nil, err
	}

	canCreate, err := p.groupCanCreate(ctx)
	if err != nil {
		return nil, err
	}
	hasOtherUse, err := p.finds(ctx, `SELECT 1 WHERE pg_has_role($1::name, 'pg_read_all_stats', 'USAGE')
		OR EXISTS (SELECT FROM pg_proc WHERE prosecdef AND has_function_privilege($1::name, oid, 'EXECUTE')
			AND prorettype NOT IN ('trigger'::regtype, 'event_trigger'::regtype))`, p.target.Group)
	useless := !canCreate && !hasOtherUse
	return &Advice{
		Risk: useless, Fault: useless,
		Problem: fmt.Sprintf("the role %s cannot use any of the database's tables, such as %q, and neither can its "+
			"logins", pgQuote(p.target.Group), example[0]),
		Remedy: "grant that role the privileges that the application needs. If the tables belong to the " +
			"application's old account, follow docs/databases/postgresql-existing.md",
	}, err
}

// adviseOnConnections asks for a reserved connection. Before PostgreSQL 16, only a superuser can have one.
func (p *postgres) adviseOnConnections(ctx context.Context) (*Advice, error) {
	reserved, err := p.finds(ctx, `SELECT 1 FROM pg_roles WHERE (rolname = current_user AND rolsuper)
		OR (rolname = 'pg_use_reserved_connections' AND pg_has_role(oid, 'USAGE')
			AND NOT pg_has_role($1::name, oid, 'USAGE') AND current_setting('reserved_connections', true)::int > 0)`,
		p.target.Group)
	if err != nil || reserved {
		return nil, err
	}

	advice := &Advice{
		Problem: "the management account has no reserved connection, so Countersign cannot extend or revoke a login " +
			"while applications use all of the server's connections",
		Remedy: "upgrade to PostgreSQL 16 or later, which has reserved_connections. Until then, keep the sum of all " +
			"connection pools below max_connections",
	}
	if p.hasGrantOptions() {
		advice.Risk = true
		advice.Remedy = fmt.Sprintf("if a managed server cannot reserve one, keep the sum of all connection pools "+
			"below max_connections. Otherwise, set the PostgreSQL parameter reserved_connections to 5 or more, which "+
			"needs a restart, and run this SQL: `GRANT pg_use_reserved_connections TO %s;`", pgQuote(p.target.User))
	}
	return advice, nil
}

// adviseOnDatabaseLimit finds a limit that applications can reach. It applies to everyone but superusers, so a
// reserved connection does not help.
func (p *postgres) adviseOnDatabaseLimit(ctx context.Context) (*Advice, error) {
	limit, err := p.column(ctx, `SELECT datconnlimit FROM pg_database, pg_roles
		WHERE datname = current_database() AND rolname = current_user AND NOT rolsuper
		AND datconnlimit >= 0 AND datconnlimit < current_setting('max_connections')::int`)
	if len(limit) == 0 {
		return nil, err
	}
	return &Advice{
		Fault: true,
		Problem: fmt.Sprintf("the database has CONNECTION LIMIT %s, which also applies to the management account. "+
			"While applications use all of those connections, no login is extended, so running programs lose their "+
			"logins", limit[0]),
		Remedy: fmt.Sprintf("limit the applications' pools instead, and use reserved_connections on PostgreSQL 16 or "+
			"later. Then run this SQL: `ALTER DATABASE %s CONNECTION LIMIT -1;`", pgQuote(p.target.Database)),
	}, nil
}

func (p *postgres) adviseOnOwner(ctx context.Context) (*Advice, error) {
	owns, err := p.finds(ctx, `SELECT 1 FROM pg_database WHERE datname = current_database()
		AND pg_has_role($1::name, datdba, 'MEMBER')`, p.target.Group)
	if !owns {
		return nil, err
	}
	group := pgQuote(p.target.Group)
	return &Advice{
		Risk: true,
		Problem: fmt.Sprintf("the role %s owns the database, so a login can change the database's settings to keep "+
			"Countersign from connecting and dropping logins", group),
		Remedy: fmt.Sprintf("connect to that database as an administrator, and run this SQL: `ALTER DATABASE %s "+
			"OWNER TO CURRENT_USER; GRANT ALL ON DATABASE %[1]s TO %s; GRANT ALL ON SCHEMA public TO %[2]s;`",
			pgQuote(p.target.Database), group),
	}, nil
}

// adviseOnAdminOption finds the roles that the management account can manage only by the CREATEROLE of PostgreSQL 15.
// An existing login may be such a role.
func (p *postgres) adviseOnAdminOption(ctx context.Context) (*Advice, error) {
	roles, err := p.column(ctx, `SELECT quote_ident(rolname) FROM pg_roles
		WHERE (rolname = $1 OR (rolname ~ '^cs_[a-z2-7]{26}$' AND pg_has_role(oid, 'MEMBER')
			AND pg_has_role(oid, $1::name, 'MEMBER')))
		AND NOT pg_has_role(oid, 'MEMBER WITH ADMIN OPTION') ORDER BY 1 LIMIT 50`, p.target.Group)
	if len(roles) == 0 {
		return nil, err
	}
	return &Advice{
		Risk: true,
		Problem: "the management account lacks ADMIN OPTION on some roles. PostgreSQL 16 and later require that " +
			"option to create, extend and revoke logins",
		Remedy: fmt.Sprintf("run this SQL as an administrator: `GRANT %s TO %s WITH ADMIN OPTION;`",
			strings.Join(roles, ", "), pgQuote(p.target.User)),
	}, nil
}

func (p *postgres) adviseOnMigrations(ctx context.Context) (*Advice, error) {
	canCreate, err := p.groupCanCreate(ctx)
	if !canCreate || p.asGroup {
		return nil, err
	}
	advice := &Advice{
		Problem: fmt.Sprintf("the role %s can create objects, but a new object first belongs to the temporary login "+
			"that created it. That can break later migrations and the restore of dumps", pgQuote(p.target.Group)),
		Remedy: "use --act-as-group for migrations, and give the application a separate role that cannot create " +
			"objects. docs/databases/postgresql.md#use-one-group has the steps and the risks",
	}
	usesLargeObjects, err := p.usesLargeObjects(ctx)
	if usesLargeObjects {
		advice.Remedy = "because the application has large objects, " + useOneGroup
	}
	return advice, err
}

// adviseOnReplicas counts slots too, because a replica may be disconnected. Logical replication does not copy roles.
func (p *postgres) adviseOnReplicas(ctx context.Context) (*Advice, error) {
	if !p.asGroup {
		return nil, nil
	}
	replicated, err := p.finds(ctx, `SELECT 1 FROM pg_replication_slots WHERE slot_type = 'physical'
		UNION ALL SELECT 1 FROM pg_stat_replication
			WHERE NOT EXISTS (SELECT FROM pg_replication_slots WHERE active_pid = pid)`)
	if !replicated {
		return nil, err
	}
	group := pgQuote(p.target.Group)
	return &Advice{
		Problem: fmt.Sprintf("the server has replicas. With --act-as-group, an open session on a replica keeps the "+
			"privileges of %s after its login is revoked, and can write if that replica is promoted", group),
		Remedy: fmt.Sprintf("make sure that pg_hba.conf on each replica begins with this line, and remove the line "+
			"when you promote the replica: `host all +%s all reject`", group),
	}, nil
}

// adviseOnDroppedRoles finds the sessions of logins that someone else has dropped. A session that has switched to the
// group keeps its privileges. PostgreSQL no longer knows whose session it is, so only an administrator can end it.
func (p *postgres) adviseOnDroppedRoles(ctx context.Context) (*Advice, error) {
	if p.hasGrantOptions() && !p.asGroup { // these logins cannot switch to the group
		return nil, nil
	}

	const sessions = "FROM pg_stat_activity WHERE datname = current_database() " +
		"AND usesysid IS NOT NULL AND usename IS NULL"
	found, err := p.finds(ctx, "SELECT 1 "+sessions)
	if !found {
		return nil, err
	}
	return &Advice{
		Fault: true,
		Problem: fmt.Sprintf("a dropped role still has an open session. If that role was a temporary login, the "+
			"session may still have the privileges of %s", pgQuote(p.target.Group)),
		Remedy: fmt.Sprintf("to end the sessions of all dropped roles, run this SQL as an administrator in the "+
			"database %s: `SELECT pg_terminate_backend(pid) %s;`", pgQuote(p.target.Database), sessions),
	}, nil
}
