package dblogin

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strings"
	"time"
)

// Triggers, views, routines and events run as their definer, by default the login that created them. No statement
// gives them another, so such a login stays as a locked account. MariaDB also ignores a definer's roles, so a login
// that can define anything gets a copy of the group's privileges.

// Error numbers of MariaDB and MySQL.
const (
	mariaDatabaseDenied  = 1044
	mariaNoSuchColumn    = 1054
	mariaNoSuchAccount   = 1141
	mariaTableDenied     = 1142
	mariaColumnDenied    = 1143
	mariaNoSuchTable     = 1146
	mariaLockTimeout     = 1205
	mariaNoSuchProcedure = 1305
	mariaRoutineDenied   = 1370
	mariaTableSkipped    = 1684
	mariaRoleNotGranted  = 1962
	mysqlAccountIsInUse  = 4006
)

// definersQuery returns a line for each login that is a definer: its name, a space, and some of its objects.
const definersQuery = `SELECT CONCAT(LEFT(DEFINER, 29), ' ', MIN(name),
		IF(COUNT(*) > 1, CONCAT(' and ', COUNT(*) - 1, ' more'), '')) FROM (
	SELECT DEFINER, CONCAT('trigger ', TRIGGER_SCHEMA, '.', TRIGGER_NAME) AS name FROM information_schema.TRIGGERS
	UNION ALL SELECT DEFINER, CONCAT('view ', TABLE_SCHEMA, '.', TABLE_NAME) FROM information_schema.VIEWS
		WHERE SECURITY_TYPE = 'DEFINER'
	UNION ALL SELECT DEFINER, CONCAT('routine ', ROUTINE_SCHEMA, '.', ROUTINE_NAME) FROM information_schema.ROUTINES
		WHERE SECURITY_TYPE = 'DEFINER'
	UNION ALL SELECT DEFINER, CONCAT('event ', EVENT_SCHEMA, '.', EVENT_NAME) FROM information_schema.EVENTS
	) objects WHERE DEFINER REGEXP '^cs_[a-z2-7]{26}@%$' GROUP BY DEFINER`

const mariaName = "(?:(?:`[^`]*`)+|(?:\"[^\"]*\")+)"

var (
	// mariaPrivilege matches a privilege with its columns.
	mariaPrivilege = regexp.MustCompile(`[A-Z]+(?: [A-Z]+)*(?: \((?:` + mariaName + `|[\w, ])+\))?`)
	// mariaLocalGrant captures the privileges and the object of a line of SHOW GRANTS, unless that is global.
	mariaLocalGrant = regexp.MustCompile(`^GRANT (.+?) ON ([A-Z ]*` + mariaName + `\.(?:\*|` + mariaName + `)) TO `)
	// mariaDefining matches the privileges with which a login can become a definer.
	mariaDefining = regexp.MustCompile(`^(ALL PRIVILEGES|TRIGGER|CREATE VIEW|CREATE ROUTINE|EVENT) ON `)
)

var errExcess = errors.New("the database login has a privilege that its parent role (--group) lacks. Countersign's " +
	"management account cannot revoke that privilege, so ask a database admin to revoke it")

// privilegesIn splits lines of SHOW GRANTS into clauses such as "SELECT ON `shop`.*".
func privilegesIn(lines []string) (all []string) {
	for _, line := range lines {
		if grant := mariaLocalGrant.FindStringSubmatch(line); grant != nil {
			for _, privilege := range mariaPrivilege.FindAllString(grant[1], -1) {
				all = append(all, privilege+" ON "+grant[2])
			}
		}
	}
	return all
}

func mariaDenied(err error) bool {
	denials := []uint16{mariaDatabaseDenied, mariaTableDenied, mariaColumnDenied, mariaRoutineDenied}
	return slices.Contains(denials, mariaCode(err))
}

// inGroup runs f with the group as the session's role. MariaDB shows a role's grants and objects only then. The
// broker's own rights may come from another role.
func (m *maria) inGroup(ctx context.Context, f func() error) error {
	before, err := m.column(ctx, "SELECT CURRENT_ROLE FROM DUAL WHERE CURRENT_ROLE IS NOT NULL")
	if err != nil {
		return err
	}
	back := "NONE"
	if len(before) > 0 {
		back = mariaQuote(before[0])
	}
	if err := m.exec(ctx, "SET ROLE "+mariaQuote(m.target.Group)); err != nil {
		return err
	}
	return withFailure(f(), m.exec(ctx, "SET ROLE "+back))
}

// copyPrivileges makes the login's own privileges equal to the group's, and warns if the broker may not grant them.
func (m *maria) copyPrivileges(ctx context.Context, user string) error {
	if m.isMySQL { // it applies a definer's default roles
		return nil
	}
	m.warnings = nil
	var want []string
	err := m.inGroup(ctx, func() error {
		lines, err := m.column(ctx, "SHOW GRANTS FOR CURRENT_ROLE")
		want = privilegesIn(lines)
		return err
	})
	if err != nil {
		return err
	}
	lines, err := m.column(ctx, "SHOW GRANTS FOR "+account(user))
	have := privilegesIn(lines)
	switch {
	case err != nil && !mariaDenied(err):
		return err
	case len(have) == 0 && !slices.ContainsFunc(want, mariaDefining.MatchString):
		return nil
	case err != nil: // a copy that cannot be read could not follow a later revocation
		m.warnOfDefiners("SELECT ON mysql.*", "")
		return nil
	}
	var excess error
	for _, privilege := range have {
		if slices.Contains(want, privilege) {
			continue
		}
		switch err := m.exec(ctx, "REVOKE "+privilege+" FROM "+account(user)); {
		case mariaCode(err) == mariaRoutineDenied: // the server itself grants a routine to its creator
		case mariaDenied(err):
			excess = fmt.Errorf("%w: %s", errExcess, privilege)
		case err != nil:
			return err
		}
	}
	missing := slices.DeleteFunc(want, func(p string) bool { return slices.Contains(have, p) })
	return cmp.Or(m.grant(ctx, user, missing), excess)
}

func (m *maria) grant(ctx context.Context, user string, privileges []string) error {
	objectGone := []uint16{mariaNoSuchTable, mariaNoSuchColumn, mariaNoSuchProcedure} // grants outlast their objects
	for _, privilege := range privileges {
		switch err := m.exec(ctx, "GRANT "+privilege+" TO "+account(user)); {
		case mariaDenied(err):
			m.warnOfDefiners(privilege, " WITH GRANT OPTION")
		case err != nil && !slices.Contains(objectGone, mariaCode(err)):
			return err
		}
	}
	return nil
}

func (m *maria) warnOfDefiners(privilege, option string) {
	m.warnings = []string{"triggers, views and routines will fail if a login is their definer, because the " +
		"management account cannot grant the group's privileges to logins. The account lacks " + privilege + option +
		". Run migrations with a permanent account, and give the group only privileges on data"}
}

// extend has no expiry to move. Its statement changes nothing, and fails if the login is gone.
func (m *maria) extend(ctx context.Context, user string, _ time.Duration) error {
	if err := m.exec(ctx, "ALTER USER "+account(user)+" PASSWORD EXPIRE DEFAULT"); err != nil {
		return err
	}
	return m.copyPrivileges(ctx, user)
}

func (m *maria) timeLeft(context.Context) (map[string]time.Duration, error) { return nil, nil }

// revokeRights takes the group from a login, and the copy of its privileges.
func (m *maria) revokeRights(ctx context.Context, user string) error {
	err := m.exec(ctx, "REVOKE "+mariaQuote(m.target.Group)+" FROM "+account(user))
	if mariaCode(err) == mariaRoleNotGranted {
		err = nil
	}
	return errors.Join(err, m.exec(ctx, "REVOKE ALL PRIVILEGES, GRANT OPTION FROM "+account(user)))
}

func (m *maria) retire(ctx context.Context, user string, keepRights bool) (string, error) {
	if !keepRights && m.revokeRights(ctx, user) != nil {
		return "", m.drop(ctx, user)
	}
	// MySQL refuses to drop a definer, but not if the management account is an administrator.
	definers, err := m.dependents(ctx)
	if err != nil {
		return "", fmt.Errorf("cannot list the objects whose DEFINER is the temporary login: %w", err)
	}
	objects, isDefiner := definers[user]
	if !isDefiner {
		err := m.drop(ctx, user)
		if m.isMySQL && mariaCode(err) == mysqlAccountIsInUse {
			return "its objects need a permanent DEFINER", nil
		}
		return "", err
	}
	reasons := []string{"it is the definer of " + objects}
	if keepRights {
		if err := m.copyPrivileges(ctx, user); mariaCode(err) == mariaNoSuchAccount {
			return "", nil
		} else if errors.Is(err, errExcess) {
			reasons = append(reasons, err.Error())
		} else if err != nil {
			return "", err
		}
		reasons = append(reasons, m.warnings...)
	}
	return strings.Join(reasons, "; "), nil
}

func (m *maria) dependents(ctx context.Context) (_ map[string]string, err error) {
	switch {
	case m.definers != nil:
	case m.isMySQL: // it can add the group to the active roles, so there is nothing to switch back
		if err := m.exec(ctx, "SET ROLE ALL"); err != nil {
			return nil, err
		}
		err = m.findDefiners(ctx)
	default:
		err = m.inGroup(ctx, func() error { return m.findDefiners(ctx) })
	}
	return m.definers, err
}

// findDefiners sets m.definers. The server skips a table that is being altered, and only warns of that.
func (m *maria) findDefiners(ctx context.Context) error {
	lines, err := m.column(ctx, definersQuery)
	if err != nil {
		return err
	}
	warnings, err := m.conn.QueryContext(ctx, "SHOW WARNINGS")
	if err != nil {
		return err
	}
	defer warnings.Close()
	for warnings.Next() {
		var level, text string
		var code int
		if err := warnings.Scan(&level, &code, &text); err != nil {
			return err
		}
		if code == mariaLockTimeout || code == mariaTableSkipped {
			return errors.New(text)
		}
	}
	if err := warnings.Err(); err != nil {
		return err
	}
	m.definers = map[string]string{}
	for _, line := range lines {
		user, objects, _ := strings.Cut(line, " ")
		m.definers[user] = objects
	}
	return nil
}

// handOverFinished has nothing to do, because tables have no owner.
func (m *maria) handOverFinished(context.Context) (bool, error) { return false, nil }
