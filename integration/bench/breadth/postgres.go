package breadth

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"

	"github.com/jackc/pgx/v5/pgconn"

	"countersign.io/countersign/integration/cluster"
)

const (
	teamsPerDatabase = 25
	// loginsPerDatabase makes one login for each team.
	loginsPerDatabase = teamsPerDatabase

	databaseFlags = " --address $POSTGRES --database postgres --group app --no-tls --password-file value"
)

// startPostgres starts a server that trusts every connection from this machine.
func (in *installation) startPostgres() error {
	installed := cluster.Tool("servers/usr")
	if _, err := os.Stat(installed); err != nil {
		return errors.New("PostgreSQL is not installed. To install it, run: integration/tools/install servers")
	}
	dir := filepath.Join(in.dir, "postgres")
	_, port, _ := net.SplitHostPort(in.variables["POSTGRES"])

	// PostgreSQL refuses to run as root, and other users may be unable to enter the tools' directory.
	script := `mkdir -p "$0"/lib "$0"/share; cd "$0"; cp -a "$1"/lib/postgresql lib; cp -a "$1"/share/postgresql share
		as=; if [ "$(id -u)" = 0 ]; then
			chown 65534 .; as="setpriv --reuid 65534 --regid 65534 --clear-groups --pdeathsig keep"
		fi
		$as lib/postgresql/*/bin/initdb -N -U root -A trust --locale C data
		exec $as lib/postgresql/*/bin/postgres -D data -h 127.0.0.1 -p "$2" -k "" -F --jit=off`
	log, err := os.Create(filepath.Join(in.dir, "postgres.log"))
	if err != nil {
		return err
	}
	defer log.Close()
	shell, err := exec.LookPath("sh")
	if err != nil {
		return err
	}
	server, err := in.cluster.Start("postgres", nil, log, shell, "-ec", script, dir, installed, port)
	if err != nil {
		return err
	}
	in.undo = append(in.undo, func() {
		server.Signal(syscall.SIGINT) // its fast shutdown, which also ends its other processes
		<-server.Done()
	})
	return nil
}

// addDatabases registers databases, each with a management account of its own, and takes logins at each.
func (in *installation) addDatabases(ctx context.Context) error {
	count := max(2, in.teams/teamsPerDatabase)
	statements := []string{"CREATE ROLE app"}
	for i := range count + 1 {
		broker := fmt.Sprint("broker_db", i)
		if i == count {
			broker = "broker_new"
		}
		statements = append(statements, "CREATE ROLE "+broker+" LOGIN CREATEROLE",
			"GRANT app TO "+broker+" WITH ADMIN OPTION")
	}
	err := await(ctx, func() error {
		conn, err := pgconn.Connect(ctx, "postgresql://root@"+in.variables["POSTGRES"]+"/postgres?sslmode=disable")
		if err != nil {
			return err
		}
		defer conn.Close(ctx)
		return conn.Exec(ctx, strings.Join(statements, ";")).Close()
	})
	if err != nil {
		return fmt.Errorf("preparing PostgreSQL: %w", err)
	}

	for i := range count {
		name := fmt.Sprint("db", i)
		if err := in.runAll(ctx, "database add "+name+" --user broker_"+name+databaseFlags); err != nil {
			return err
		}
		for range loginsPerDatabase {
			answer, err := in.fetch(ctx, http.MethodGet, "$VAULT/database/creds/"+name, "", http.StatusOK)
			var login struct {
				Lease string `json:"lease_id"`
			}
			if err := errors.Join(err, json.Unmarshal([]byte(answer), &login)); err != nil {
				return err
			}
			in.variables["LEASE"] = login.Lease
		}
	}
	return nil
}
