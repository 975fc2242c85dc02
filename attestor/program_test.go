package attestor

import (
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"os"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"countersign.io/countersign/identity"
)

func selector(w *Workload, name string) string {
	for _, s := range w.Evidence.Selectors {
		if s.Name() == name {
			return s.Value()
		}
	}
	return ""
}

func attest(t *testing.T, a *Attestor, p *Peer) *Workload {
	t.Helper()
	w, err := a.Attest(t.Context(), p)
	if err != nil {
		t.Fatal(err)
	}
	return w
}

// Whatever an upgrade does with the file of a running program, the process stays what it was attested to be.
func TestProgramReplaced(t *testing.T) {
	rename := func(from, to string) {
		if err := os.Rename(from, to); err != nil {
			t.Fatal(err)
		}
	}
	for name, replace := range map[string]func(app string){
		"removed and written anew": func(app string) { os.Remove(app); writeFile(t, app, []byte("new")) },
		"renamed over": func(app string) {
			writeFile(t, app+".new", []byte("new"))
			rename(app+".new", app)
		},
		"by dpkg": func(app string) {
			if err := os.Link(app, app+".dpkg-tmp"); err != nil {
				t.Fatal(err)
			}
			writeFile(t, app+".dpkg-new", []byte("new"))
			rename(app+".dpkg-new", app)
			os.Remove(app + ".dpkg-tmp")
		},
		"moved aside": func(app string) { rename(app, app+".old"); writeFile(t, app, []byte("new")) },
		"moved aside and removed": func(app string) {
			rename(app, app+".old")
			writeFile(t, app, []byte("new"))
			os.Remove(app + ".old")
		},
		"its folder moved": func(app string) {
			rename(filepath.Dir(app), filepath.Dir(app)+".old")
			writeFile(t, app, []byte("new"))
		},
		"only removed": func(app string) { os.Remove(app) },
	} {
		for _, place := range []Place{{}, {PodUID: podA}} {
			t.Run(name+" "+place.PodUID, func(t *testing.T) {
				app := filepath.Join(t.TempDir(), "bin", "app")
				if err := os.Mkdir(filepath.Dir(app), 0o755); err != nil {
					t.Fatal(err)
				}
				data, err := os.ReadFile(copyBinary(t, app))
				if err != nil {
					t.Fatal(err)
				}
				sum := sha256.Sum256(data)
				if place.PodUID != "" {
					place.TokenPath = filepath.Join(t.TempDir(), "token")
					writeFile(t, place.TokenPath, podToken(t, podA))
				}
				a := newAttestor(t, Config{SHA256: true, Locate: at(place)})
				c := startCaller(t, callerOptions{binary: app})
				p := c.peer()
				before := attest(t, a, p)
				if selector(before, "unix:path") != app {
					t.Fatalf("before: %v", before.Evidence.Selectors)
				}
				replace(app)
				c.connect()
				again := c.peer()
				path, accept := c.listen()
				c.do("child %s", path)
				accept()
				for what, p := range map[string]*Peer{
					"the same connection": p, "another connection": again, "a process that it forked": c.peer(),
				} {
					if w := attest(t, a, p); w.Key != before.Key ||
						selector(w, "unix:sha256") != hex.EncodeToString(sum[:]) {
						t.Errorf("%s: got %v, want %v", what, w.Evidence.Selectors, before.Evidence.Selectors)
					}
				}
			})
		}
	}
}

func TestSelectorsArePartialIfTheProgramWasRemovedBeforeItsAttestation(t *testing.T) {
	app := copyBinary(t, filepath.Join(t.TempDir(), "app"))
	c := startCaller(t, callerOptions{binary: app})
	if attest(t, newAttestor(t, Config{Locate: at(Place{})}), c.peer()).Partial {
		t.Error("the selectors are partial while the program is in place")
	}

	if err := os.Remove(app); err != nil {
		t.Fatal(err)
	}
	c.connect()
	if w := attest(t, newAttestor(t, Config{Locate: at(Place{})}), c.peer()); !w.Partial {
		t.Errorf("for a new agent, the selectors %v are not partial", w.Evidence.Selectors)
	}
}

// A process that executes another file becomes another program.
func TestProgramExecuted(t *testing.T) {
	a := newAttestor(t, Config{Locate: at(Place{})})
	start := func(t *testing.T, links int) (c *caller, app string) {
		app = copyBinary(t, filepath.Join(t.TempDir(), "app"))
		for i := range links {
			if err := os.Link(app, app+string(rune('1'+i))); err != nil {
				t.Fatal(err)
			}
		}
		c = startCaller(t, callerOptions{binary: app})
		if got := selector(attest(t, a, c.peer()), "unix:path"); got != app {
			t.Fatalf("before: %q", got)
		}
		return c, app
	}
	path := func(t *testing.T, c *caller) string {
		c.connect()
		return selector(attest(t, a, c.peer()), "unix:path")
	}
	t.Run("another file", func(t *testing.T) {
		c, app := start(t, 0)
		other := copyBinary(t, app+"-other")
		os.Remove(app)
		c.do("exec %s", other)
		if got := path(t, c); got != other {
			t.Errorf("got %q, want %q", got, other)
		}
		os.Remove(other) // attested as such: it stays that, and does not become the first again
		if got := path(t, c); got != other {
			t.Errorf("got %q, want %q", got, other)
		}
	})
	t.Run("another file that is gone at once", func(t *testing.T) {
		c, app := start(t, 0)
		other := copyBinary(t, app+"-other")
		c.do("exec %s", other)
		os.Rename(other, app) // by its name it could pass for the one before
		os.Remove(app)
		if got := path(t, c); got != "" {
			t.Errorf("got %q for a file that was never attested", got)
		}
	})
	t.Run("another name of the file", func(t *testing.T) {
		c, app := start(t, 1)
		c.do("exec %s", app+"1")
		if got := path(t, c); got != app+"1" {
			t.Errorf("got %q, want %q", got, app+"1")
		}
	})
	t.Run("a name that is gone", func(t *testing.T) {
		c, app := start(t, 1)
		c.do("exec %s", app+"1")
		os.Remove(app + "1")
		if got := path(t, c); got != "" {
			t.Errorf("got %q", got)
		}
	})
	t.Run("the old file by another process", func(t *testing.T) {
		_, app := start(t, 0)
		os.Rename(app, app+".old")
		if got := path(t, startCaller(t, callerOptions{binary: app + ".old", later: true})); got != app+".old" {
			t.Errorf("got %q: a process that was started since the file was moved is no longer %s", got, app)
		}
	})
}

func TestProgramIsOf(t *testing.T) {
	file := uniqueFile{fileID{8, 1, 42}, unix.StatxTimestamp{Sec: 1}}
	later := file
	later.made.Sec++
	k := &program{pod: podA, file: file, path: "/a"}
	for name, tc := range map[string]struct {
		k         *program
		pod, path string
		file      uniqueFile
		want      bool
	}{
		"the same":               {k, podA, "/a", file, true},
		"removed":                {k, podA, "/a (deleted)", file, true},
		"another name":           {k, podA, "/b", file, false},
		"a reused inode number":  {k, podA, "/a", later, false},
		"a pod's, without a pod": {k, "", "/a", file, false},
		"nothing":                {nil, podA, "/a", file, false},
	} {
		if got := tc.k.matches(tc.pod, tc.file, tc.path); got != tc.want {
			t.Errorf("%s: %v", name, got)
		}
	}
}

// The hash is that of the running file, even if the file is unlinked meanwhile.
func TestHashWhileReplaced(t *testing.T) {
	app := copyBinary(t, filepath.Join(t.TempDir(), "app"))
	a := newAttestor(t, Config{SHA256: true, Locate: at(Place{})})
	replaced := false
	a.hasher.now = func() time.Time { // asked between the look at the file and its reading
		if !replaced {
			replaced = true
			os.Remove(app)
		}
		return time.Now()
	}
	c := startCaller(t, callerOptions{binary: app})
	w := attest(t, a, c.peer())
	if !replaced ||
		!slices.ContainsFunc(w.Evidence.Selectors,
			func(s identity.Selector) bool { return s.Name() == "unix:sha256" }) {
		t.Errorf("replaced %v: %v", replaced, w.Evidence.Selectors)
	}
}

// TestProgramsRestored: a restarted agent knows the attested programs of the processes that still run.
func TestProgramsRestored(t *testing.T) {
	binary := copyBinary(t, filepath.Join(t.TempDir(), "app"))
	old := newAttestor(t, Config{Locate: at(Place{})})
	c, gone := startCaller(t, callerOptions{binary: binary}), startCaller(t, callerOptions{binary: binary})
	before := attest(t, old, c.peer())
	attest(t, old, gone.peer())
	gone.exit(true)
	os.Remove(binary)
	data, err := old.Programs()
	if err != nil || old.programs.cache.Len() != 1 {
		t.Errorf("%v; %d processes are remembered, want the one that lives", err, old.programs.cache.Len())
	}
	next := newAttestor(t, Config{Locate: at(Place{})})
	if err := next.Restore(data); err != nil {
		t.Fatal(err)
	}
	c.connect()
	if w := attest(t, next, c.peer()); w.Key != before.Key {
		t.Errorf("got %v, want %v", w.Evidence.Selectors, before.Evidence.Selectors)
	}
	// A later process with that PID.
	for _, k := range next.programs.cache.Keys() {
		v, _ := next.programs.cache.Peek(k)
		next.programs.cache.Remove(k)
		k.started--
		next.programs.cache.Add(k, v)
	}
	c.connect()
	if got := selector(attest(t, next, c.peer()), "unix:path"); got != "" {
		t.Errorf("a reused PID got %q", got)
	}
	for _, bad := range []string{"", "{", `{"version":2}`, `{"version":1,"programs":[{"pid":"x"}]}`} {
		if err := next.Restore([]byte(bad)); !errors.Is(err, identity.ErrInvalid) {
			t.Errorf("%q: %v", bad, err)
		}
	}
}

// TestHashOfRewrittenFile: a file's owner can rewrite it while no process runs it, execute it again in the same
// process, and prevent hashing. The old hash must not be used then.
func TestHashOfRewrittenFile(t *testing.T) {
	app := copyBinary(t, filepath.Join(t.TempDir(), "app"))
	other := copyBinary(t, app+"-other")
	a := newAttestor(t, Config{SHA256: true, Locate: at(Place{})})
	c := startCaller(t, callerOptions{binary: app})
	before := selector(attest(t, a, c.peer()), "unix:sha256")
	c.do("exec %s", other)
	f, err := os.OpenFile(app, os.O_APPEND|os.O_WRONLY, 0)
	if err != nil {
		t.Fatal(err)
	}
	f.WriteString("and more")
	f.Close()
	c.do("exec %s", app)
	mode := os.FileMode(0o700)
	a.hasher.now = func() time.Time { // asked between the look at the file and its reading
		mode ^= 0o011
		os.Chmod(app, mode)
		return time.Now()
	}
	c.connect()
	if w, err := a.Attest(t.Context(), c.peer()); !errors.Is(err, identity.ErrUnavailable) {
		t.Errorf("%v, %v; the hash before was %s", w, err, before)
	}
}
