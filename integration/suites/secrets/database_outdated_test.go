//go:build integration

package secrets

import (
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"net/http"
	"strings"
	"testing"
	"time"

	"countersign.io/countersign/integration/internal/harness"
	"countersign.io/countersign/secrets/dblogin"
)

// TestDatabaseOutdatedLogins changes the group, or the login itself, under a Vault client that can only renew. The
// client uses the first member, and check must say the same at both.
func TestDatabaseOutdatedLogins(t *testing.T) {
	harness.Slow(t, "postgresql16")
	for _, engine := range []string{
		dblogin.PostgreSQL, harness.PostgreSQL16, harness.PostgreSQL18, dblogin.MariaDB, dblogin.MySQL,
	} {
		t.Run(engine, func(t *testing.T) {
			t.Parallel()
			c := newRenewingClient(t, engine)
			c.getsAnotherLimit()
			c.isLockedOut()
			if c.Db.Engine != dblogin.PostgreSQL {
				c.losesItsGroup()
				return
			}
			c.getsNewSettings()
			c.isRefusedWithMoreRights()
			c.isShutOut(engine != dblogin.PostgreSQL)
			copiesOnlyHarmlessSettings(c.DBWorld, false)
			copiesOnlyHarmlessSettings(c.DBWorld, true)
		})
	}
}

type renewingClient struct {
	*harness.DBWorld
	port                  vaultServer
	lease, user, password string
}

func newRenewingClient(t *testing.T, engine string) *renewingClient {
	v := newVaultPort(t)
	v.ServerYAML = ""
	_, err := v.StartMember(v.Ctx)
	v.must(err)
	w := &harness.DBWorld{World: v.World}
	w.Db = harness.NewSQLServer(w, engine)
	w.Db.Empower()
	v.MustAdmin(w.Db.Add("shop", "--ttl", "100s", "--max-ttl", "1h")...)
	v.MustAdmin("secret", "policy", "set", "database/", "--id", "spiffe://"+harness.TrustDomain+"/ns/shop/*",
		"--can", "read")

	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM([]byte(harness.TextOf(t, v.file("ca.pem"))))
	client := &http.Client{Transport: &http.Transport{TLSClientConfig: &tls.Config{RootCAs: roots}}}
	t.Cleanup(client.CloseIdleConnections)
	token := v.MustAdmin("jwt", "mint", "--id", "spiffe://"+harness.TrustDomain+"/ns/shop/sa/web", "--ttl", "15m",
		"--audience", "vault."+harness.TrustDomain)

	c := &renewingClient{DBWorld: w, port: vaultServer{v, client, "https://" + v.addr, strings.TrimSpace(token)}}
	c.logIn()
	return c
}

func (c *renewingClient) logIn() {
	reply := c.port.call(200, "", "database/creds/shop", "")
	c.lease, c.user, c.password = reply.LeaseID, fmt.Sprint(reply.Data["username"]), fmt.Sprint(reply.Data["password"])
}

func (c *renewingClient) expiry() any {
	return c.port.call(200, "", "sys/leases/lookup", fmt.Sprintf(`{"lease_id":%q}`, c.lease)).Data["expire_time"]
}

// renew repeats the renewal until the member acts on it, which it does not in the first tenth of the lease.
func (c *renewingClient) renew(wantExtended bool, wantWarning string) {
	c.T.Helper()
	before, warnings := c.expiry(), ""
	c.Eventually("the renewal is granted or refused", func() error {
		warnings = strings.Join(c.port.call(200, "", "sys/leases/renew/"+c.lease, "{}").Warnings, "\n")
		if warnings == "" && c.expiry() == before {
			return errors.New("it changes nothing")
		}
		return nil
	})

	extended := c.expiry() != before
	if extended != wantExtended || !strings.Contains(warnings, wantWarning) || (wantWarning == "" && warnings != "") {
		c.T.Fatalf("extended: %v with the warnings %q, want %v with %q", extended, warnings, wantExtended, wantWarning)
	}
}

func (c *renewingClient) getsAnotherLimit() {
	_, closeFirst, err := c.Db.Open(c.user, c.password, "shop")
	c.Must(err)
	defer closeFirst()

	for _, limit := range []string{"1", "20"} {
		c.MustAdmin("database", "update", "shop", "--connections", limit)
		c.renew(true, "")
		_, closeSecond, err := c.Db.Open(c.user, c.password, "shop")
		closeSecond()
		if (err == nil) != (limit == "20") {
			c.T.Errorf("with --connections %s, a second connection gets the error %v", limit, err)
		}
	}
}

func (c *renewingClient) isLockedOut() {
	const warning = "cannot connect and will not be extended"
	lock, unlock := " ACCOUNT LOCK", " ACCOUNT UNLOCK"
	if c.Db.Engine == dblogin.PostgreSQL {
		lock, unlock = " NOLOGIN", " LOGIN"
	}

	c.Db.Root("ALTER USER " + c.user + lock)
	awaitFinding(c.DBWorld, true, warning)
	c.renew(false, string(dblogin.Locked))
	c.Db.Root("ALTER USER " + c.user + unlock)
	awaitFinding(c.DBWorld, false, warning)
	c.renew(true, "")
	awaitFinding(c.DBWorld, false, refusalWarning)
}

func (c *renewingClient) getsNewSettings() {
	old, closeOld, err := c.Db.Open(c.user, c.password, "shop")
	c.Must(err)
	c.Db.Root("ALTER ROLE " + c.Db.Group() + " SET statement_timeout = '30s'")
	c.renew(true, "Open sessions keep the old settings")

	const show = "SHOW statement_timeout"
	got := c.Db.Ask(old, show) + " " + c.Db.Ask(c.Db.Session(c.user, c.password, "shop"), show)
	if got != "0 30s" {
		c.T.Errorf("the old session and a new one have the timeouts %s, want 0 30s", got)
	}
	closeOld()
}

const refusalWarning = "out of date and cannot be extended"

func (c *renewingClient) isRefusedWithMoreRights() {
	c.Db.Root("GRANT pg_monitor TO " + c.user + "; ALTER ROLE " + c.Db.Group() + " SET statement_timeout = '20s'")
	c.renew(false, string(dblogin.OtherRights))
	awaitFinding(c.DBWorld, true, refusalWarning)
	if got := c.Db.Ask(c.Db.Session(c.user, c.password, "shop"), "SHOW statement_timeout"); got != "30s" {
		c.T.Errorf("the refused login has the timeout %s, want it unchanged", got)
	}

	c.Db.Root("REVOKE pg_monitor FROM " + c.user)
	c.renew(true, "Open sessions keep the old settings")
	awaitFinding(c.DBWorld, false, refusalWarning)
}

// isShutOut takes access away in ways that check must report without waiting for a renewal.
func (c *renewingClient) isShutOut(revokeCascades bool) {
	const cannotConnect, lostGroup = "may not connect to the database", "lost the group and its privileges"
	group := c.Db.Group()
	c.Db.Root("GRANT CONNECT ON DATABASE shop TO broker; REVOKE CONNECT ON DATABASE shop FROM PUBLIC, " + group)
	awaitFinding(c.DBWorld, true, cannotConnect)
	c.Db.Root("GRANT CONNECT ON DATABASE shop TO " + group)
	awaitFinding(c.DBWorld, false, cannotConnect)

	awaitFinding(c.DBWorld, false, lostGroup)
	if revokeCascades {
		c.Db.Root("REVOKE " + group + " FROM broker CASCADE")
		c.Db.Empower()
	} else {
		c.Db.Root("REVOKE " + group + " FROM " + c.user)
	}
	awaitFinding(c.DBWorld, true, lostGroup)
	c.port.call(204, "", "sys/leases/revoke/"+c.lease, "{}")
	awaitFinding(c.DBWorld, false, lostGroup)
}

func (c *renewingClient) losesItsGroup() {
	group, preposition := c.Db.Group(), " FOR "
	if c.Db.Engine == dblogin.MySQL {
		preposition = " TO "
	}
	c.Db.Root("SET DEFAULT ROLE NONE" + preposition + c.user)
	c.renew(false, string(dblogin.OtherRights))
	c.Db.Root("SET DEFAULT ROLE " + group + preposition + c.user)
	c.renew(true, "")

	c.Db.Root("REVOKE " + group + " FROM " + c.user)
	c.renew(false, string(dblogin.OtherRights))
	lease, user := c.lease, c.user
	c.logIn()
	awaitFinding(c.DBWorld, true, refusalWarning)

	c.port.call(204, "", "sys/leases/revoke/"+lease, "{}")
	awaitFinding(c.DBWorld, false, refusalWarning)
	c.Shows(false, user, "database", "leases")
	if c.Db.Has(user) {
		c.T.Error("a login without its group has outlasted its lease")
	}
}

// copiesOnlyHarmlessSettings compares a login that got the group's settings with one that is created afterwards.
func copiesOnlyHarmlessSettings(w *harness.DBWorld, actAsGroup bool) {
	w.Db.Root(`DO $$ BEGIN CREATE ROLE app; EXCEPTION WHEN duplicate_object THEN END $$;
		ALTER DATABASE shop OWNER TO app; GRANT app TO broker WITH ADMIN OPTION;
		GRANT SET ON PARAMETER session_replication_role, allow_in_place_tablespaces, log_lock_waits TO broker`)
	s, err := dblogin.Open(w.Ctx, dblogin.Target{
		Engine: dblogin.PostgreSQL, Address: "127.0.0.1:" + w.Db.Port(), Database: "shop", User: "broker", Group: "app",
		NoTLS: true,
	}, harness.BrokerPassword)
	w.Must(err)
	defer s.Close()
	if actAsGroup {
		w.Must(s.ActAsGroup())
	}

	root := w.Db.Session("root", "", "shop")
	create := func() string {
		id := dblogin.NewID()
		w.Must(s.Claim(w.Ctx, id))
		w.Must(s.Create(w.Ctx, dblogin.Login{Password: dblogin.NewPassword(), Life: time.Hour, Connections: 1}))
		return id
	}
	settingsOf := func(role string) string {
		return w.Db.Ask(root, `SELECT jsonb_agg(DISTINCT setdatabase || ' ' || c)
			FROM pg_db_role_setting, unnest(setconfig) c WHERE setrole = '`+role+`'::regrole`)
	}

	const none, copied = dblogin.NoDifference, dblogin.OtherSettings
	protected := dblogin.OtherProtectedSetting
	// The parameter event_triggers exists from PostgreSQL 17 on.
	privileged, value := "allow_in_place_tablespaces", "on"
	if w.Db.Ask(root, "SELECT name FROM pg_settings WHERE name = 'event_triggers'") != "" {
		w.Db.Ask(root, "GRANT SET ON PARAMETER event_triggers TO broker")
		privileged, value = "event_triggers", "off"
	}

	for _, c := range []struct {
		before, change string
		want           dblogin.Difference
	}{
		{"", `ALTER ROLE app SET search_path = "$user", "It's, ""odd""", public`, copied},
		{"ALTER ROLE app SET search_path = a, b", "ALTER ROLE app SET search_path = ''", copied},
		{"", "ALTER ROLE app SET DateStyle = 'ISO, DMY'; ALTER ROLE app SET log_lock_waits = on", copied},
		{"ALTER ROLE app SET work_mem = '5MB'", "ALTER ROLE app IN DATABASE shop SET work_mem = '6MB'", copied},
		{"ALTER ROLE app SET work_mem = '5MB'", "ALTER ROLE app RESET work_mem", copied},
		{"ALTER ROLE app IN DATABASE postgres SET work_mem = '5MB'", "ALTER ROLE app IN DATABASE postgres RESET ALL",
			copied},

		// No login gets these.
		{"", "ALTER ROLE app SET log_statement = 'ddl'", none},
		{"", "ALTER ROLE app SET role = pg_monitor", none},
		{"", "ALTER ROLE app SET role = pg_monitor; ALTER ROLE app SET log_statement = 'ddl'; " +
			"ALTER ROLE app SET work_mem = '5MB'", copied},

		{"", "ALTER ROLE $login IN DATABASE shop SET role = pg_monitor", protected("role")},
		{"", "ALTER ROLE $login SET session_authorization = root", protected("session_authorization")},
		{"", "ALTER ROLE $login SET log_statement = none; ALTER ROLE app SET DateStyle = ISO",
			protected("log_statement")},
		{"ALTER ROLE app SET session_replication_role = replica", "ALTER ROLE app RESET ALL",
			protected("session_replication_role")},
		{"ALTER ROLE app SET " + privileged + " = " + value, "ALTER ROLE app RESET ALL", protected(privileged)},
		{"", "ALTER DEFAULT PRIVILEGES FOR ROLE app GRANT SELECT ON TABLES TO PUBLIC; " +
			"ALTER ROLE app SET work_mem = '5MB'", dblogin.OtherDefaultPrivileges},
	} {
		if actAsGroup && c.want == dblogin.OtherDefaultPrivileges { // such a login uses the group's own
			c.want = copied
		}
		w.Db.Ask(root, `ALTER ROLE app RESET ALL; ALTER ROLE app IN DATABASE shop RESET ALL;
			ALTER DEFAULT PRIVILEGES FOR ROLE app REVOKE ALL ON TABLES FROM PUBLIC;`+c.before)
		id := create()
		user := dblogin.Username(id)
		w.Db.Ask(root, strings.ReplaceAll(c.change, "$login", user))
		before := settingsOf(user)

		got, err := s.Compare(w.Ctx, id)
		w.Must(err)
		if got == copied {
			remains, err := s.CopySettings(w.Ctx, id)
			w.Must(err)
			if remains != none {
				got = remains
			}
		}
		if got != c.want {
			w.T.Errorf("after %s, the difference is %q, want %q", c.change, got, c.want)
		}
		after := settingsOf(user)

		if got != copied {
			if after != before {
				w.T.Errorf("after %s, the login has the settings %s, want %s as before", c.change, after, before)
			}
			w.Must(s.Drop(w.Ctx, id))
			continue
		}

		if again, err := s.Compare(w.Ctx, id); err != nil || again != none {
			w.T.Errorf("after %s and the copy, the difference is %q (%v), want none", c.change, again, err)
		}
		newID := create()
		if want := settingsOf(dblogin.Username(newID)); after != want {
			w.T.Errorf("after %s, the login has the settings %s, want %s", c.change, after, want)
		}
		w.Must(errors.Join(s.Drop(w.Ctx, id), s.Drop(w.Ctx, newID)))
	}

	// Release 0.10.0 copied a setting for the database in that form, and its logins must still count as current.
	w.Db.Ask(root, "ALTER ROLE app RESET ALL; ALTER ROLE app SET work_mem = '5MB'; "+
		"ALTER ROLE app IN DATABASE shop SET work_mem = '6MB'")
	earlier := create()
	w.Db.Ask(root, strings.ReplaceAll("ALTER ROLE $login SET work_mem = '5MB'; COMMENT ON ROLE $login IS NULL; "+
		"ALTER ROLE $login IN DATABASE shop SET work_mem = '6MB'", "$login", dblogin.Username(earlier)))
	if got, err := s.Compare(w.Ctx, earlier); err != nil || got != none {
		w.T.Errorf("a login of 0.10.0 has the difference %q (%v), want none", got, err)
	}
	w.Must(s.Drop(w.Ctx, earlier))
	w.Db.Ask(root, "ALTER ROLE app IN DATABASE shop RESET ALL")

	// Only a setting that the login could give itself may reach other databases. The library auto_explain is not
	// loaded, so the server does not say that its settings are a superuser's.
	w.Db.Ask(root, `ALTER ROLE app RESET ALL; ALTER ROLE app SET log_lock_waits = on;
		GRANT SET ON PARAMETER auto_explain.log_min_duration TO broker;
		ALTER ROLE app IN DATABASE shop SET auto_explain.log_min_duration = -1;
		ALTER ROLE app IN DATABASE shop SET log_lock_waits = off; ALTER ROLE app IN DATABASE shop SET TimeZone = 'CET'`)
	scoped := create()
	everywhere := w.Db.Ask(root, `SELECT string_agg(c, ' ' ORDER BY lower(c)) FROM pg_db_role_setting,
		unnest(setconfig) c WHERE setrole = '`+dblogin.Username(scoped)+`'::regrole AND setdatabase = 0 AND c !~ '^role='`)
	if want := "log_lock_waits=on TimeZone=CET"; everywhere != want {
		w.T.Errorf("in other databases, the login has the settings %s, want %s", everywhere, want)
	}
	if got := settingsOf(dblogin.Username(scoped)); !strings.Contains(got, "auto_explain.log_min_duration=-1") {
		w.T.Errorf("the login has the settings %s, want that of auto_explain among them", got)
	}
	if got, err := s.Compare(w.Ctx, scoped); err != nil || got != none {
		w.T.Errorf("that login has the difference %q (%v), want none", got, err)
	}
	w.Db.Ask(root, "ALTER ROLE app RESET log_lock_waits")
	if got, err := s.Compare(w.Ctx, scoped); err != nil || got != copied {
		w.T.Errorf("after a change for other databases, the difference is %q (%v), want %q", got, err, copied)
	}
	w.Must(s.Drop(w.Ctx, scoped))
	w.Db.Ask(root, "ALTER ROLE app IN DATABASE shop RESET ALL")

	// The group gets a login's own changes when the login is dropped. A copy must not count as one.
	w.Db.Ask(root, "ALTER ROLE app RESET ALL")
	id := create()
	w.Db.Ask(root, "ALTER ROLE app SET work_mem = '5MB'")
	_, err = s.CopySettings(w.Ctx, id)
	w.Must(err)
	w.Db.Ask(root, "ALTER ROLE app RESET ALL")
	w.Must(s.Drop(w.Ctx, id))
	if got := settingsOf("app"); got != "" {
		w.T.Errorf("dropping the login gives the group the settings %s, want none", got)
	}

	// A lock prevents the full comparison. That must neither cost a login anything, nor let it keep a privilege.
	w.Db.Ask(root, "ALTER ROLE app SET session_replication_role = replica")
	id = create()
	w.Db.Ask(root, "BEGIN; LOCK pg_db_role_setting IN SHARE MODE")
	if got, err := s.Compare(w.Ctx, id); !errors.Is(err, dblogin.ErrPartlyCompared) {
		w.T.Errorf("under a lock, an unchanged login's difference is %q (%v), want a partial comparison", got, err)
	}
	w.Db.Ask(root, "ALTER ROLE app RESET ALL; ALTER ROLE app SET work_mem = '5MB'; COMMIT; "+
		"BEGIN; LOCK pg_db_role_setting IN SHARE MODE")
	want := protected("session_replication_role")
	if got, err := s.Compare(w.Ctx, id); err != nil || got != want {
		w.T.Errorf("under a lock, a privileged login's difference is %q (%v), want %q", got, err, want)
	}
	w.Db.Ask(root, "ROLLBACK")
	w.Must(s.Drop(w.Ctx, id))
}
