package dblogin

import (
	"context"
	"errors"
	"fmt"
	"path"
	"regexp"
	"slices"
	"strings"
)

// mariaProbe is the locked account that a probe makes. MariaDB cannot roll that back, so the name is fixed, and the
// next probe removes what a crash left.
const mariaProbe = "cs_countersign_probe"

var mariaSeesSessions = regexp.MustCompile(`^GRANT .*\b(ALL PRIVILEGES|PROCESS)\b.* ON \*\.\* `)

// mariaKillers match the grants that let the broker see and end the sessions of others.
var mariaKillers = []*regexp.Regexp{
	mariaSeesSessions,
	regexp.MustCompile(`^GRANT .*\b(ALL PRIVILEGES|CONNECTION[ _]ADMIN|SUPER)\b.* ON \*\.\* `),
}

var (
	// mariaGrant captures the privileges and the database of a line of SHOW GRANTS.
	mariaGrant = regexp.MustCompile(`^GRANT (.+?) ON (?:PROCEDURE |FUNCTION |PACKAGE BODY |PACKAGE )?([^.]+)\.`)
	// mariaDelegation matches the grants that let a login pass rights on, or act as another account.
	mariaDelegation = regexp.MustCompile(`^GRANT PROXY | WITH (GRANT|ADMIN) OPTION`)
)

// mariaHarmless are the privileges that a group may have on all databases or on the database mysql. Monitoring and
// dumps need them.
var mariaHarmless = []string{
	"USAGE", "SELECT", "SHOW VIEW", "SHOW DATABASES", "SHOW_ROUTINE", "SHOW CREATE ROUTINE", "PROCESS", "LOCK TABLES",
	"RELOAD", "FLUSH_TABLES", "EVENT", "TRIGGER", "CREATE TEMPORARY TABLES", "REPLICATION CLIENT", "REPLICATION SLAVE",
	"BINLOG MONITOR", "SLAVE MONITOR",
}

// dangerousGrant names the part of a line of SHOW GRANTS with which a login could keep access, or returns "".
func dangerousGrant(line string) string {
	if found := mariaDelegation.FindString(line); found != "" {
		return strings.TrimSpace(found)
	}
	grant := mariaGrant.FindStringSubmatch(line)
	if grant == nil {
		return ""
	}
	// The database of a grant is a pattern, as for LIKE.
	glob := strings.NewReplacer("%", "*", "_", "?").Replace(strings.ToLower(strings.Trim(grant[2], "`\"")))
	if system, _ := path.Match(glob, "mysql"); !system {
		return ""
	}
	for privilege := range strings.SplitSeq(grant[1], ",") {
		if privilege = strings.TrimSpace(privilege); !slices.Contains(mariaHarmless, privilege) {
			return privilege + " ON " + grant[2]
		}
	}
	return ""
}

func (m *maria) checkGrants(ctx context.Context, query string) error {
	lines, err := m.column(ctx, query)
	for _, line := range lines {
		if what := dangerousGrant(line); what != "" {
			return powerfulGroup{m.tooPowerful(what)}
		}
	}
	return err
}

func (m *maria) tooPowerful(grant string) error {
	return fmt.Errorf("the role %s grants %s, so a login could keep access after its lease expires. Give the role "+
		"privileges on its own database only", mariaQuote(m.target.Group), grant)
}

func (m *maria) probe(ctx context.Context) (err error) {
	grants, err := m.column(ctx, "SHOW GRANTS")
	if err != nil {
		return err
	}
	if err = m.drop(ctx, mariaProbe); err == nil {
		defer func() { err = withFailure(err, m.drop(ctx, mariaProbe)) }()
		err = m.exec(ctx, m.creation(mariaProbe, NewPassword(), "ACCOUNT LOCK")...)
	}
	for _, right := range mariaKillers {
		if err == nil && !slices.ContainsFunc(grants, right.MatchString) {
			err = errors.New("the management account cannot terminate sessions")
		}
	}
	group, needs := mariaQuote(m.target.Group), "CONNECTION ADMIN ON *.*, SELECT and UPDATE"
	if m.isMySQL {
		if needs = "CONNECTION_ADMIN ON *.*, SELECT"; err == nil {
			_, err = m.members(ctx)
		}
	}
	switch {
	case mariaCode(err) == 1227 && strings.Contains(err.Error(), "SYSTEM_USER"): // MySQL refused to grant the role
		return m.tooPowerful("SYSTEM_USER")
	case err != nil:
		return fmt.Errorf("%w. The management account needs CREATE USER, PROCESS and %s ON mysql.*, and the role %s "+
			"WITH ADMIN OPTION",
			err, needs, group)
	case m.isMySQL:
		return m.checkGrants(ctx, "SHOW GRANTS FOR "+account(mariaProbe)+" USING "+group)
	}
	if err := m.copyPrivileges(ctx, mariaProbe); err != nil {
		return err
	}
	return m.inGroup(ctx, func() error { return m.checkGrants(ctx, "SHOW GRANTS FOR CURRENT_ROLE") })
}

func (m *maria) hasClaim(ctx context.Context, user string) (bool, error) {
	holder, err := m.number(ctx, "SELECT NULLIF(IS_USED_LOCK('"+user+"'), CONNECTION_ID())")
	return holder != 0, err
}

func (m *maria) members(ctx context.Context) ([]string, error) {
	query := "SELECT User FROM mysql.roles_mapping WHERE Role = ?"
	if m.isMySQL {
		query = "SELECT TO_USER FROM mysql.role_edges WHERE FROM_USER = ?"
	}
	users, err := m.column(ctx, query, m.target.Group)
	if code := mariaCode(err); code == mariaTableDenied || code == mariaColumnDenied {
		return nil, errors.New("the management account lacks SELECT ON mysql.*")
	}
	return users, err
}

// inspect needs no advice on connections, because the server keeps one free for an account with CONNECTION ADMIN.
func (m *maria) inspect(ctx context.Context) (Setup, error) {
	users, err := m.members(ctx)
	if err != nil {
		return Setup{}, err
	}

	found := Setup{Logins: idsOf(users)}
	advice, err := m.adviseOnPasswordExpiry(ctx)
	if advice != nil {
		found.Advice = append(found.Advice, *advice)
	}
	return found, err
}

// canEnd has nothing to check, because CREATE USER covers the accounts of any creator.
func (m *maria) canEnd(context.Context, []string) error { return nil }

// signIn also checks the login's own grants, which include those that the server gives to every account.
func (m *maria) signIn(ctx context.Context, user, password string) error {
	t := m.target
	t.User = user
	login, err := openMaria(ctx, t, password)
	if err != nil {
		return err
	}
	defer login.close()
	if err := login.exec(ctx, "USE "+mariaQuote(t.Database)); err != nil {
		return err
	}
	return login.checkGrants(ctx, "SHOW GRANTS")
}

func (m *maria) shortcomings() []string { return m.warnings }
