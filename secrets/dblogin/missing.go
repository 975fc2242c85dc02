package dblogin

import (
	"context"
	"slices"
	"strings"
)

// Missing returns the IDs of those logins that the server does not have, or that have expired by its own clock. A
// replica, or a server that is still recovering, may yet receive them, so nothing counts as missing there.
//
// It looks for the accounts and not for the members of the group, because a renamed group breaks no login.
func (s *Session) Missing(ctx context.Context, ids []string) (missing []string, err error) {
	err = s.step(ctx, "looking for missing logins", func(ctx context.Context) error {
		users, err := s.engine.missing(ctx, usersOf(ids))
		missing = idsOf(users)
		return err
	})
	return missing, err
}

func (p *postgres) missing(ctx context.Context, users []string) ([]string, error) {
	return p.column(ctx, `SELECT login FROM unnest(string_to_array($1, ',')::name[]) login
		LEFT JOIN pg_roles ON rolname = login
		WHERE (rolname IS NULL OR rolvaliduntil < now()) AND NOT pg_is_in_recovery()`, strings.Join(users, ","))
}

func (m *maria) missing(ctx context.Context, users []string) ([]string, error) {
	// Depending on the server's version, the variable is a number or a word.
	writable, err := m.number(ctx, "SELECT CAST(@@read_only AS CHAR) IN ('0', 'OFF')")
	if err != nil || writable == 0 {
		return nil, err
	}
	return m.withoutAccount(ctx, users)
}

func (m *maria) withoutAccount(ctx context.Context, users []string) ([]string, error) {
	table := "mysql.global_priv"
	if m.isMySQL {
		table = "mysql.user"
	}
	accounts, err := m.column(ctx, "SELECT User FROM "+table+" WHERE User LIKE 'cs%'")
	if err != nil {
		return nil, err
	}
	exists := map[string]bool{}
	for _, user := range accounts {
		exists[user] = true
	}
	return slices.DeleteFunc(users, func(user string) bool { return exists[user] }), nil
}
