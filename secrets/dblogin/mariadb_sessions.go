package dblogin

import (
	"context"
	"slices"
	"strconv"
	"strings"
)

// While a session runs a trigger or routine, MariaDB and MySQL list it under the account of that object's definer, and
// KILL USER goes by the same name. So the sessions under a login's name include other people's, and lack those of its
// own that are inside someone else's routine. Only the performance schema knows who connected, and that is often off.

// endSessions ends everything that runs with the login's privileges, including its events and its routines' callers.
func (m *maria) endSessions(ctx context.Context, user string) error {
	return untilNone(ctx, func() (bool, error) {
		// Without the right to see other sessions, MariaDB's statement still ends them, or else fails.
		if !m.isMySQL {
			if err := m.exec(ctx, "KILL CONNECTION USER "+mariaQuote(user)); err != nil {
				return false, err
			}
		}
		return m.killListed(ctx, "USER = '"+user+"'")
	})
}

// disconnect recognizes events and callers by their host. They are listed with the pattern of the definer's account in
// place of a client's address.
func (m *maria) disconnect(ctx context.Context, user string) error {
	grants, err := m.column(ctx, "SHOW GRANTS")
	if err != nil {
		return err
	}
	if !slices.ContainsFunc(grants, mariaSeesSessions.MatchString) { // an empty list would prove nothing
		return m.endSessions(ctx, user)
	}
	return untilNone(ctx, func() (bool, error) {
		return m.killListed(ctx, "USER = '"+user+"' AND SUBSTRING_INDEX(HOST, ':', 1) <> '%'")
	})
}

func (m *maria) killListed(ctx context.Context, condition string) (found bool, _ error) {
	sessions, err := m.column(ctx, "SELECT ID FROM information_schema.PROCESSLIST WHERE "+condition)
	for _, text := range sessions {
		id, err := strconv.ParseInt(text, 10, 64)
		if err == nil {
			err = m.kill(ctx, id)
		}
		if err != nil {
			return false, err
		}
	}
	return len(sessions) > 0, err
}

// EndOrphanedSessions ends the sessions of logins that have been dropped. Such a session was inside another account's
// routine at the time, and may still have its privileges. If the server is busy, another one may be hidden in that way
// now, so the call should be repeated.
func (s *Session) EndOrphanedSessions(ctx context.Context) (busy bool, err error) {
	m, ok := s.engine.(*maria)
	if !ok {
		return false, nil
	}
	err = s.step(ctx, "terminating the sessions of dropped logins", func(ctx context.Context) (err error) {
		busy, err = m.endOrphanedSessions(ctx)
		return err
	})
	return busy, err
}

func (m *maria) endOrphanedSessions(ctx context.Context) (busy bool, _ error) {
	// One query reads the name and the state, because a session could enter or leave a routine between two.
	rows, err := m.column(ctx, `SELECT DISTINCT CONCAT(COMMAND IN ('Query', 'Execute', 'Bulk_execute'), ' ', USER)
		FROM information_schema.PROCESSLIST WHERE ID <> CONNECTION_ID()`)
	if err != nil {
		return false, err
	}
	var users []string
	for _, row := range rows {
		running, user, _ := strings.Cut(row, " ")
		busy = busy || running == "1"
		users = append(users, user)
	}
	// The accounts are read after the sessions, so a login that has just been created does not count as dropped.
	dropped, err := m.withoutAccount(ctx, usersOf(idsOf(users)))
	if mariaDenied(err) { // Inspect reports that the management account lacks SELECT ON mysql.*
		return false, nil
	}
	if err != nil {
		return false, err
	}
	for _, user := range dropped {
		if err := m.endSessions(ctx, user); err != nil {
			return false, err
		}
	}
	return busy || len(dropped) > 0, nil
}
