package harness

import (
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"time"

	secretv1 "countersign.io/countersign/api/secret/v1"
	workloadv1 "countersign.io/countersign/api/workload/v1"
	"countersign.io/countersign/integration/cluster"
	"countersign.io/countersign/secrets/dblogin"
)

// DBWorld is a cluster and one server. It asks for logins as an agent does, for any user ID.
type DBWorld struct {
	*World
	Db        *SQLServer
	Node      *cluster.Client
	Passwords []string
}

type DBLogin struct{ ID, Username, Password, URL, CA string }

func (w *DBWorld) Must(err error) {
	w.T.Helper()
	if err != nil {
		w.T.Fatal(err)
	}
}

func (w *DBWorld) Entry(uid string) string {
	return w.CreateEntry("-s", "unix:uid:"+uid, "-s", "agent:kind:join_token",
		"--id", "spiffe://"+TrustDomain+"/db/"+uid)
}

func (w *DBWorld) Parse(s *secretv1.Secret) (l DBLogin) {
	w.Must(json.Unmarshal(s.GetValue(), &l))
	l.ID, w.Passwords = s.Id, append(w.Passwords, l.Password)
	return l
}

func (w *DBWorld) Read(m *cluster.Member, name, uid, have string) (*secretv1.Secret, error) {
	conn, err := w.Node.Dial(m.Address)
	if err != nil {
		return nil, err
	}
	defer conn.Close()
	resp, err := secretv1.NewBrokerClient(conn).ReadSecret(w.Ctx, &secretv1.ReadSecretRequest{
		Evidence: &workloadv1.Evidence{Selectors: []string{"unix:uid:" + uid}},
		Get:      &secretv1.GetRequest{Name: "database/" + name}, Have: have,
	})
	if resp.GetRefused() != nil {
		return nil, fmt.Errorf("refused: %v", resp.Refused)
	}
	return resp.GetSecret(), err
}

func (w *DBWorld) Login(name, uid string) (DBLogin, SQLSession) {
	w.T.Helper()
	s, err := w.Read(w.Members[0], name, uid, "")
	w.Must(err)
	l := w.Parse(s)
	return l, w.Db.Session(l.Username, l.Password, "shop")
}

func (w *DBWorld) Refuses(text string, args ...string) {
	w.T.Helper()
	if out, err := w.Members[0].Admin(w.Ctx, Bin, args...); err == nil || !strings.Contains(out+err.Error(), text) {
		w.T.Fatalf("%v: want %q: %s %v", args, text, out, err)
	}
}

// Finds requires a finding of countersign check, whose exit code then says that there is an error.
func (w *DBWorld) Finds(text string) {
	w.T.Helper()
	if w.check(text) == nil {
		w.T.Fatalf("check does not count %q as an error", text)
	}
}

// Warns requires a finding of countersign check, of any severity.
func (w *DBWorld) Warns(text string) {
	w.T.Helper()
	_ = w.check(text)
}

func (w *DBWorld) check(text string) error {
	w.T.Helper()
	var out []byte
	var err error
	says := func(text string) bool { return strings.Contains(strings.Join(strings.Fields(string(out)), " "), text) }
	w.Eventually("the database answers within the time limit of check", func() error {
		out, err = exec.Command(filepath.Join(Bin, "countersign"), "check", "--socket", w.Members[0].Socket).Output()
		if !says(text) && says("could not be checked") {
			return errors.New(string(out))
		}
		return nil
	})
	if !says(text) {
		w.T.Fatalf("want %q: %s %v", text, out, err)
	}
	return err
}

// Shows waits until a command's output has the text, or lacks it.
func (w *DBWorld) Shows(want bool, text string, args ...string) {
	w.T.Helper()
	w.Eventually(fmt.Sprintf("%v shows %q: %v", args, text, want), func() error {
		if out := w.MustAdmin(args...); strings.Contains(out, text) != want {
			return errors.New(out)
		}
		return nil
	})
}

// Ended waits until a lease is gone. By then its login and its session must be.
func (w *DBWorld) Ended(l DBLogin, session SQLSession) {
	w.T.Helper()
	w.Shows(false, l.Username, "database", "leases")
	if _, err := session("SELECT 1"); err == nil || w.Db.Has(l.Username) {
		w.T.Fatalf("%s has outlasted its lease; its session says: %v", l.Username, err)
	}
}

func (w *DBWorld) FindsNoPassword() {
	texts := map[string]string{"the database's log": w.Db.Logs()}
	if !strings.Contains(w.Db.Logs(), "cs_") {
		w.T.Error("the database logs no statements")
	}
	w.Must(filepath.WalkDir(w.Dir, func(path string, d fs.DirEntry, err error) error {
		if path == w.Db.dir {
			return filepath.SkipDir
		}
		if err == nil && d.Type().IsRegular() {
			raw, _ := os.ReadFile(path)
			texts[path] = string(raw)
		}
		return nil
	}))
	for where, text := range texts {
		for _, p := range w.Passwords {
			if strings.Contains(text, p) {
				w.T.Errorf("%s holds a password", where)
			}
		}
	}
	// The test cannot know a rotated password, but it knows the form.
	if m := regexp.MustCompile(`'[A-Z2-7]{26}(-cs_X9)?'`).FindString(w.Db.Logs()); m != "" {
		w.T.Errorf("the database's log holds %s", m)
	}
}

// OwnThings has a login make objects of its own in two databases, and hold a lock on its role.
func (w *DBWorld) OwnThings(l DBLogin, session SQLSession) {
	db := w.Db
	db.Ask(session, "SET ROLE NONE; CREATE TABLE mine (n int)")
	db.Ask(session, "ALTER DEFAULT PRIVILEGES GRANT SELECT ON TABLES TO PUBLIC")
	elsewhere := db.Session(l.Username, l.Password, "postgres")
	db.Ask(elsewhere, "SET ROLE NONE; SELECT lo_create(0)")
	db.Ask(elsewhere, "BEGIN; ALTER ROLE SESSION_USER PASSWORD 'other'")
}

// GroupOwns requires that a table in PostgreSQL belongs to the group.
func (w *DBWorld) GroupOwns(session SQLSession, table string) {
	w.T.Helper()
	if owner := w.Db.Ask(session, "SELECT tableowner FROM pg_tables WHERE tablename = '"+table+"'"); owner != oddGroup {
		w.T.Errorf("the table %s belongs to %s", table, owner)
	}
}

// LateCreateFails plays a member that stalls after its claim, while the leader sweeps the lease.
func (w *DBWorld) LateCreateFails() {
	open := func() *dblogin.Session {
		s, err := dblogin.Open(w.Ctx, dblogin.Target{
			Engine: w.Db.Engine, Address: w.Db.address, Database: "shop", User: "broker", Group: oddGroup, NoTLS: true,
		}, BrokerPassword)
		w.Must(err)
		w.T.Cleanup(s.Close)
		return s
	}
	member, leader, id := open(), open(), dblogin.NewID()
	w.Must(errors.Join(member.Claim(w.Ctx, id), member.Lock(w.Ctx)))
	if leader.Lock(w.Ctx) == nil {
		w.T.Error("two sessions have the lock")
	}
	// In MariaDB any login can take a claim, again and again, so disabling must not wait until there is none.
	w.Must(leader.Disable(w.Ctx, id))
	if err := member.Lock(w.Ctx); err != nil {
		w.T.Errorf("disabling waited for the end of a claim: %v", err)
	}
	w.Must(leader.Drop(w.Ctx, id))
	err := member.Create(w.Ctx, dblogin.Login{Password: dblogin.NewPassword(), Life: time.Hour, Connections: 1})
	if err == nil || w.Db.Has("cs%") {
		w.T.Fatalf("a login was made after its sweep: %v", err)
	}
}
