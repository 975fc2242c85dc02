//go:build integration

package secrets

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"countersign.io/countersign/integration/internal/harness"
	"countersign.io/countersign/secrets/dblogin"
)

const databaseID = "spiffe://example.org/db"

// TestDatabaseFollowsRoots rotates the root twice under a server that presents an SVID. One program runs throughout,
// with one login. Before the second rotation its agent restarts, and so no longer has that login's value.
func TestDatabaseFollowsRoots(t *testing.T) {
	harness.Slow(t)
	harness.NeedPrograms(t, "psql")
	for _, engine := range []string{dblogin.PostgreSQL, dblogin.MariaDB, dblogin.MySQL} {
		t.Run(engine, func(t *testing.T) {
			t.Parallel()
			b := harness.NewBroker(t, harness.Bin, 1, "")
			w := &harness.DBWorld{World: b.World}
			w.Db = harness.NewSQLServer(w, engine)
			w.Db.Empower()
			b.Allow("database/shop", "read")
			otherCA := harness.TextOf(t, w.Db.File("ca.pem"))
			wantCA := func() string { return b.Sh("countersign bundle show --format pem") + otherCA }
			harness.WriteFile(t, w.Db.File("roots.pem"), []byte(wantCA()))

			serveSVID(w, databaseID)
			add := w.Db.Add("shop", "--ca-file", w.Db.File("roots.pem"))
			w.Refuses("give it with --server-id", add...)
			w.MustAdmin(append(add, "--server-id", databaseID)...)
			w.MustAdmin("database", "rotate", "shop")

			program, err := w.Start("program", b.Command(b.Members[0], "").Env, os.Stderr,
				filepath.Join(harness.Bin, "countersign-agent"), "exec", "--on-change", "exit",
				"--secret", "database/shop#url=URL", "--secret-file", "database/shop#ca=CA", "--", "sh", "-c",
				`ln -s "$CA" "$0/ca"; echo "$URL" >"$0/url"; exec sleep 1000`, b.Home)
			w.Must(err)
			works := func() error {
				if program.Exited() {
					t.Fatal("the program was stopped, want it to keep running")
				}
				if ca, _ := os.ReadFile(filepath.Join(b.Home, "ca")); string(ca) != wantCA() {
					return fmt.Errorf("the program's CA file is %q, want our current roots and the other CA", ca)
				}
				if engine != dblogin.PostgreSQL {
					return nil
				}
				_, err := b.ShAt(b.Members[0], `PGSSLROOTCERT=ca psql -XAtqw "$(cat url)" -c 'SELECT 1'`)
				return err
			}
			succeeds := func(args ...string) {
				w.Eventually(strings.Join(args, " "), func() error {
					_, err := b.Members[0].Admin(b.Ctx, harness.Bin, args...)
					return err
				})
			}

			for round := range 2 {
				w.Eventually("the program can connect", works)
				if round == 1 {
					w.Must(b.RestartAgent(b.Ctx, b.A))
				}
				w.MustAdmin("bundle", "prepare")
				succeeds("bundle", "activate")
				serveSVID(w, databaseID)
				w.Must(works())
				w.MustAdmin("bundle", "taint")
				succeeds("bundle", "revoke", "--ignore", b.Members[0].Name) // which waits for the minted SVID
				w.Eventually("the old root has left the program's file", works)
				w.MustAdmin("database", "rotate", "shop")
			}

			serveSVID(w, "spiffe://example.org/other")
			w.Refuses("SVID for spiffe://example.org/other, expected "+databaseID, "database", "rotate", "shop")
		})
	}
}

// serveSVID restarts the database with a new SVID for its address.
func serveSVID(w *harness.DBWorld, id string) {
	dir := filepath.Join(w.T.TempDir(), "svid")
	w.MustAdmin("x509", "mint", "--id", id, "--ip", "127.0.0.1", "--write", dir)
	for from, to := range map[string]string{"svid.pem": "ca.pem", "key.pem": "key.pem"} { // the owners stay
		w.Must(os.WriteFile(w.Db.File(to), []byte(harness.TextOf(w.T, filepath.Join(dir, from))), 0o600))
	}
	w.Db.Restart()
}

func TestDatabaseCleartextPassword(t *testing.T) {
	harness.Slow(t)
	w := newDBWorld(t, dblogin.PostgreSQL)
	w.Db.Empower()
	const rules = "host all root 127.0.0.1/32 trust\nhost all all 127.0.0.1/32 password\n"
	harness.WriteFile(t, w.Db.File("hba"), []byte(rules))
	w.Must(os.Chmod(w.Db.File("hba"), 0o644))
	w.Db.Restart("--hba_file=" + w.Db.File("hba"))

	w.Refuses("asks for the password in clear text", w.Db.Add("shop")...)
	w.MustAdmin(w.Db.Add("shop", "--allow-cleartext-password")...)
	w.MustAdmin(w.Db.Add("shop", "--replace")...)
	w.Refuses("asks for the password in clear text", "database", "update", "shop", "--allow-cleartext-password=false")
}
