//go:build integration

package secrets

import (
	"bufio"
	"io"
	"net/url"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"countersign.io/countersign/integration/internal/harness"
	"countersign.io/countersign/secrets/dblogin"
)

// TestDatabaseAgentUpgrade replaces the file that exec runs from, as a package does, and restarts the agent twice.
func TestDatabaseAgentUpgrade(t *testing.T) {
	b, w := newJobWorld(t, dblogin.PostgreSQL)
	addShop(w)
	b.Allow("shop/", "read")
	b.Put("shop/key")
	b.Sh(`cp "$(command -v countersign-agent)" .`)
	cmd := b.Command(b.Members[0], "exec ./"+asJob+`--secret-file 'database/shop#url=NEWEST' \
		--secret-file shop/key=KEY -- sh -c 'echo "$URL $NEWEST $KEY"; read end'`)
	_, _ = cmd.StdinPipe() // it stays open
	pipe, _ := cmd.StdoutPipe()
	w.Must(cmd.Start())
	defer cmd.Process.Kill()
	out := bufio.NewReader(pipe)
	line, err := out.ReadString('\n')
	w.Must(err)
	given := strings.Fields(line)
	login, err := url.Parse(given[0])
	w.Must(err)
	password, _ := login.User.Password()
	b.Values = append(b.Values, password) // which must be in no file of the agent

	w.Must(os.Remove(filepath.Join(b.Home, "countersign-agent")))
	for range 2 {
		b.A.Stop()
		w.Must(b.RestartAgent(b.Ctx, b.A))
		for range 2 { // the first shows that exec is back, and the second comes after the answer about its login
			holds(b, given[2], b.Put("shop/key"))
		}
	}
	holds(b, given[1], given[0]) // any change would have stopped the program under --on-change exit
	w.Db.Session(login.User.Username(), password, "shop")
	if n := w.Db.Root("SELECT count(*) FROM pg_roles WHERE rolname LIKE 'cs%'"); n != "1" {
		t.Errorf("there are %s logins, want only the first", n)
	}

	// A login that was kept still ends with its policy.
	b.Sh("countersign secret policy set database/shop --id %s --deny", harness.ShopID)
	rest, _ := io.ReadAll(out)
	if _ = cmd.Wait(); cmd.ProcessState.ExitCode() != 5 {
		t.Errorf("exec ended with %v: %s", cmd.ProcessState, rest)
	}
}

// TestDatabaseJobs runs more jobs than the identity may have logins.
func TestDatabaseJobs(t *testing.T) {
	b, w := newJobWorld(t, dblogin.PostgreSQL)
	addShop(w, "--max-logins-per-identity", "3")
	seen := map[string]bool{b.Sh("countersign-agent secret get 'database/shop#username'") + "\n": true}
	for range 8 {
		user := b.Sh(`%s -- sh -c 'psql -XAtq "$URL" -c "SELECT current_user"'`, asJob)
		if seen[user] {
			t.Fatalf("a job got the used login %s", user)
		}
		seen[user] = true
	}
}
