package dblogin

import (
	"context"
	"errors"
	"fmt"
	"regexp"
	"slices"
)

var errReadOnly = errors.New("the server is read-only, as a replica is. Use the address of the primary server")

// CanCreate tests that the broker could create a login now. Unlike Probe, it leaves no account even for a moment and
// needs no lock, so every member may call it at any time.
func (s *Session) CanCreate(ctx context.Context) error {
	return s.step(ctx, "the management account cannot create logins", s.engine.canCreate)
}

func (p *postgres) canCreate(ctx context.Context) error {
	if standby, err := p.finds(ctx, "SELECT 1 WHERE pg_is_in_recovery()"); err != nil {
		return err
	} else if standby {
		return errReadOnly
	}
	allowed, err := p.finds(ctx, `SELECT 1 FROM pg_roles b, pg_roles g WHERE b.rolname = current_user
		AND g.rolname = $1 AND (b.rolsuper OR (b.rolcreaterole AND (pg_has_role(g.oid, 'MEMBER WITH ADMIN OPTION')
			OR current_setting('server_version_num')::int < 160000)))`, p.target.Group)
	if allowed || err != nil {
		return err
	}
	// A managed service may give its administrators rights that the catalog does not show. So a transaction that is
	// rolled back has the last word, and its error says what to grant.
	if err := p.probe(ctx); !errors.Is(err, ErrPowerfulGroup) {
		return err
	}
	return nil
}

// These match the lines of SHOW GRANTS that allow a step of creating a login.
var (
	mariaCreatesUsers = regexp.MustCompile(
		`^GRANT .*\b(ALL PRIVILEGES|CREATE USER|INSERT)\b.* ON (\*|.?mysql.?)\.\* `)
	mariaIgnoresReadOnly = regexp.MustCompile(`^GRANT .*\b(ALL PRIVILEGES|READ_ONLY ADMIN|SUPER)\b.* ON \*\.\* `)
	mysqlGrantsAnyRole   = regexp.MustCompile(`^GRANT .*\b(ROLE_ADMIN|SUPER)\b.* ON \*\.\* `)
)

func (m *maria) canCreate(ctx context.Context) error {
	grants, err := m.column(ctx, "SHOW GRANTS")
	if err != nil {
		return err
	}
	has := func(right *regexp.Regexp) bool { return slices.ContainsFunc(grants, right.MatchString) }
	if !has(mariaCreatesUsers) {
		return errors.New("it lacks a privilege. Grant it CREATE USER ON *.*")
	}
	variable, exempt := "@@read_only", has(mariaIgnoresReadOnly)
	if m.isMySQL { // the broker has CONNECTION_ADMIN, so read_only does not apply to it
		variable, exempt = "@@super_read_only", false
	}
	if readOnly, err := m.number(ctx, "SELECT CONCAT("+variable+") NOT IN ('0', 'OFF')"); err != nil {
		return err
	} else if readOnly == 1 && !exempt {
		return errReadOnly
	}
	if m.isMySQL && has(mysqlGrantsAnyRole) {
		return nil
	}
	roles, err := m.column(ctx, "SELECT ROLE_NAME FROM information_schema.APPLICABLE_ROLES WHERE IS_GRANTABLE = 'YES'")
	if mariaCode(err) != 0 { // MySQL has this table only from 8.0.19 on
		return nil
	}
	if err == nil && !slices.Contains(roles, m.target.Group) {
		return fmt.Errorf("it may not grant the role %s. Grant it that role WITH ADMIN OPTION",
			mariaQuote(m.target.Group))
	}
	return err
}
