package dblogin

import (
	"context"
	"fmt"
)

const useOneGroup = "use one group with --act-as-group for both the application and its migrations. " +
	`"Use one group" in docs/databases/postgresql.md has the steps and the risks`

// usesLargeObjects reports whether the database has large objects, and the group's logins appear to write them: they
// or the group own one, or may fill a column of the type that refers to one. A group for reports thus does not count.
// With lo_compat_privileges nothing counts, because the server then lets everyone use every large object.
func (p *postgres) usesLargeObjects(ctx context.Context) (bool, error) {
	return p.finds(ctx, `SELECT 1 FROM pg_roles g WHERE rolname = $1
		AND NOT current_setting('lo_compat_privileges')::boolean AND EXISTS (SELECT FROM pg_largeobject_metadata)
		AND (EXISTS (SELECT FROM pg_attribute JOIN pg_type t ON t.oid = atttypid
				WHERE attnum > 0 AND 'oid'::regtype IN (t.oid, typbasetype)
				AND has_column_privilege(g.oid, attrelid, attnum, 'INSERT'))
			OR EXISTS (SELECT FROM pg_largeobject_metadata WHERE lomowner = g.oid OR lomowner IN (
				SELECT member FROM pg_auth_members
				WHERE roleid = g.oid AND pg_get_userbyid(member) ~ '^cs_[a-z2-7]{26}$')))`, p.target.Group)
}

// adviseOnLargeObjects is for a group that cannot create tables. Its logins can still create large objects, which takes
// no privilege, and the leader does not poll for those.
func (p *postgres) adviseOnLargeObjects(ctx context.Context) (*Advice, error) {
	if canCreate, err := p.groupCanCreate(ctx); canCreate || err != nil {
		return nil, err
	}
	if uses, err := p.usesLargeObjects(ctx); !uses {
		return nil, err
	}
	others := "Other instances of the application, and pg_dump as the role that owns the tables,"
	if p.asGroup { // the instances share them, and the dumps may be a superuser's
		others = "The role that owns the tables, and so its pg_dump,"
	}
	return &Advice{
		Fault: !p.asGroup,
		Problem: fmt.Sprintf("the logins of the role %s use large objects, which belong to whoever created them. %s "+
			"may be unable to read those objects", pgQuote(p.target.Group), others),
		Remedy: useOneGroup,
	}, nil
}
