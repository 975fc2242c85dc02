package dblogin

import (
	"context"
	"fmt"
	"strings"
)

// Account is what the server's catalog says about a login.
type Account struct {
	// OID tells a PostgreSQL role from another of the same name. The management account cannot read passwords, so a new
	// OID is the only sign that a role has been restored from a dump, which may have had none. A failover to a physical
	// replica and pg_upgrade keep both the OID and the password. It is empty in MariaDB and MySQL.
	OID string
	// Locked says that the server rejects all new connections of the login.
	Locked bool
}

// Accounts describes these logins, by ID. It omits those that do not exist or that the management account cannot see.
func (s *Session) Accounts(ctx context.Context, ids []string) (map[string]Account, error) {
	byID := map[string]Account{}
	err := s.step(ctx, "looking up the logins' accounts", func(ctx context.Context) error {
		byUser, err := s.engine.accounts(ctx, usersOf(ids))
		for _, id := range ids {
			if a, ok := byUser[Username(id)]; ok {
				byID[id] = a
			}
		}
		return err
	})
	return byID, err
}

// LimitConnections sets how many connections a login may have. Open sessions beyond that number stay.
func (s *Session) LimitConnections(ctx context.Context, id string, n int) error {
	return s.stepOn(ctx, "setting the connection limit of", id, func(ctx context.Context, user string) error {
		return s.engine.limitConnections(ctx, user, n)
	})
}

func (p *postgres) accounts(ctx context.Context, users []string) (map[string]Account, error) {
	rows, err := p.column(ctx, `SELECT format('%s %s %s', rolname, oid, NOT rolcanlogin OR rolconnlimit = 0)
		FROM pg_roles WHERE rolname = ANY (string_to_array($1, ',')::name[])`, strings.Join(users, ","))
	all := map[string]Account{}
	for _, row := range rows {
		var user, locked string
		var oid uint32
		if _, err := fmt.Sscan(row, &user, &oid, &locked); err != nil {
			return nil, fmt.Errorf("reading a row of pg_roles: %w", err)
		}
		all[user] = Account{OID: fmt.Sprint(oid), Locked: locked == "t"}
	}
	return all, err
}

func (p *postgres) limitConnections(ctx context.Context, user string, n int) error {
	return blameTransaction(p.exec(ctx, fmt.Sprintf("ALTER ROLE %s CONNECTION LIMIT %d", pgQuote(user), n)))
}

// accounts lists only the locked accounts, because nothing else is known about the others.
func (m *maria) accounts(ctx context.Context, _ []string) (map[string]Account, error) {
	query := "SELECT User FROM mysql.global_priv WHERE User LIKE 'cs%' " +
		"AND JSON_EXTRACT(Priv, '$.account_locked') LIKE 'true'"
	if m.isMySQL {
		query = "SELECT User FROM mysql.user WHERE User LIKE 'cs%' AND account_locked = 'Y'"
	}
	users, err := m.column(ctx, query)
	if mariaDenied(err) { // Inspect reports the lack of SELECT ON mysql.*
		return nil, nil
	}

	all := map[string]Account{}
	for _, user := range users {
		all[user] = Account{Locked: true}
	}
	return all, err
}

func (m *maria) limitConnections(ctx context.Context, user string, n int) error {
	return m.exec(ctx, fmt.Sprintf("ALTER USER %s WITH MAX_USER_CONNECTIONS %d", account(user), n))
}
