package bucket

import (
	"bytes"
	"crypto/x509"
	"errors"
	"io"
	"io/fs"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/cluster/backup/bucket/standin"
)

const secret = "the-secret-of-it"

// open makes a client whose parts are of 100 bytes.
func open(t *testing.T, s *standin.Server, id string) *Bucket {
	t.Helper()
	raw, err := os.ReadFile(s.CAFile)
	if err != nil {
		t.Fatal(err)
	}
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(raw)
	b, err := New(Config{
		Endpoint: s.URL, Region: "eu-1", Name: standin.Name, Prefix: "prod/", Roots: roots,
		Key: func() (Key, error) { return Key{ID: id, Secret: secret}, nil },
	})
	if err != nil {
		t.Fatal(err)
	}
	b.part = 100
	return b
}

func write(t *testing.T, b *Bucket, name string, data []byte, replace bool) error {
	t.Helper()
	u, err := b.Create(t.Context(), name, replace)
	if err != nil {
		return err
	}
	defer u.Abort()
	for p := range slices.Chunk(data, 7) {
		if _, err := u.Write(p); err != nil {
			return err
		}
	}
	return u.Commit()
}

// TestFiles: files read back as written, in one part or many, even if responses are lost or truncated.
func TestFiles(t *testing.T) {
	for name, fault := range map[string]func(r *http.Request, nth int) string{
		"as it should be": func(*http.Request, int) string { return "" },
		"lost answers": func(r *http.Request, nth int) string {
			if nth%2 == 1 && r.Method != http.MethodHead {
				return "lost"
			}
			return ""
		},
		"reading breaks off": func(r *http.Request, nth int) string {
			if r.Method == http.MethodGet && r.Header.Get("Range") != "" && nth%2 == 0 {
				return "cut"
			}
			return ""
		},
	} {
		t.Run(name, func(t *testing.T) {
			s, n := standin.New(t), 0
			s.Fault = func(r *http.Request) string { n++; return fault(r, n) }
			b := open(t, s, standin.ID)
			for _, size := range []int{0, 1, 99, 100, 101, 200, 1234} {
				data := bytes.Repeat([]byte("0123456789abc"), size/13+1)[:size]
				if err := write(t, b, "f", data, true); err != nil {
					t.Fatalf("%d bytes: %v", size, err)
				}
				f, err := b.Open(t.Context(), "f")
				if err != nil {
					t.Fatal(err)
				}
				for range 2 { // as a restore does
					got, err := io.ReadAll(f)
					if err != nil || !bytes.Equal(got, data) {
						t.Errorf("%d bytes: %d came back, %v", size, len(got), err)
					}
					if _, err := f.Seek(0, io.SeekStart); err != nil {
						t.Fatal(err)
					}
				}
			}
		})
	}
}

// TestAnswerLost: an upload succeeds if the file exists, although the response was lost.
func TestAnswerLost(t *testing.T) {
	for _, size := range []int{50, 250} {
		s := standin.New(t)
		s.Fault = func(r *http.Request) string {
			if r.Method == http.MethodPut && !r.URL.Query().Has("partNumber") ||
				r.Method == http.MethodPost && r.URL.Query().Has("uploadId") {
				return "lost"
			}
			return ""
		}
		if err := write(t, open(t, s, standin.ID), "f", make([]byte, size), false); err != nil ||
			!slices.Equal(s.Names(), []string{"prod/f"}) {
			t.Errorf("%d bytes: %v, there are %v", size, err, s.Names())
		}
	}
}

// TestRefused: an error has the server's message and the right sentinel, and never the secret.
func TestRefused(t *testing.T) {
	for code, kind := range map[string]error{
		"AccessDenied": identity.ErrDenied, "QuotaExceeded": identity.ErrUnavailable,
		"NoSuchBucket": identity.ErrPrecondition,
	} {
		s := standin.New(t)
		s.Fault = func(r *http.Request) string {
			if r.Method == http.MethodHead {
				return ""
			}
			return code
		}
		b := open(t, s, standin.ID)
		_, listing := b.List(t.Context())
		for doing, err := range map[string]error{
			"listing": listing, "one part": write(t, b, "f", make([]byte, 50), false),
			"parts": write(t, b, "f", make([]byte, 250), false), "removing": b.Remove(t.Context(), "f"),
		} {
			if !errors.Is(err, kind) || !strings.Contains(err.Error(), code) ||
				!strings.Contains(err.Error(), "said the stand-in") || strings.Contains(err.Error(), secret) {
				t.Errorf("%s: %v, want %s", doing, err, code)
			}
		}
	}
	s := standin.New(t)
	if _, err := open(t, s, "another").List(t.Context()); !errors.Is(err, identity.ErrDenied) {
		t.Errorf("another's credentials: %v", err)
	}
	b := open(t, s, standin.ID)
	if _, err := b.Open(t.Context(), "f"); !errors.Is(err, fs.ErrNotExist) {
		t.Errorf("none of that name: %v", err)
	}
}

// TestNothingHalf: an unfinished upload leaves neither a file nor parts, and an existing file is not replaced.
func TestNothingHalf(t *testing.T) {
	s := standin.New(t)
	b := open(t, s, standin.ID)
	begin := func() *Upload {
		u, err := b.Create(t.Context(), "f", false)
		if err == nil {
			_, err = u.Write(make([]byte, 250))
		}
		if err != nil {
			t.Fatal(err)
		}
		return u
	}
	begin().Abort()
	if s.Unfinished() != 0 || len(s.Names()) != 0 {
		t.Errorf("given up: %d uploads, %v", s.Unfinished(), s.Names())
	}
	begin() // and a crash
	if err := b.Tidy(t.Context(), func(name string) bool { return name != "f" }); err != nil || s.Unfinished() != 1 {
		t.Errorf("another's: %v, %d uploads", err, s.Unfinished())
	}
	s.Begun = time.Now()
	if err := b.Tidy(t.Context(), func(name string) bool { return name == "f" }); err != nil || s.Unfinished() != 1 {
		t.Errorf("one under way: %v, %d uploads", err, s.Unfinished())
	}
	s.Begun = time.Time{}
	if err := b.Tidy(t.Context(), func(name string) bool { return name == "f" }); err != nil || s.Unfinished() != 0 {
		t.Errorf("after a crash: %v, %d uploads", err, s.Unfinished())
	}
	if err := write(t, b, "f", []byte("first"), false); err != nil {
		t.Fatal(err)
	}
	if err := write(t, b, "f", []byte("second"), false); !errors.Is(err, identity.ErrExists) {
		t.Errorf("one of that name: %v", err)
	}
	s.Put("prod/below/f", nil)
	s.Put("other", nil)
	if names, err := b.List(t.Context()); err != nil || !slices.Equal(names, []string{"f", "below/"}) {
		t.Errorf("the names are %v, %v", names, err)
	}
}

func TestFindKey(t *testing.T) {
	dir := t.TempDir()
	file := filepath.Join(dir, "credentials")
	text := "[default]\naws_access_key_id = one\naws_secret_access_key=a=b/c+\n\n[profile two]\n" +
		"aws_access_key_id=two\naws_secret_access_key=" + secret + "\naws_session_token = t\n[half]\n" + secret + "\n"
	if err := os.WriteFile(file, []byte(text), 0o600); err != nil {
		t.Fatal(err)
	}
	open := filepath.Join(dir, "open")
	if err := os.WriteFile(open, []byte(text), 0o644); err != nil {
		t.Fatal(err)
	}
	for name, c := range map[string]struct {
		file string
		env  map[string]string
		want Key
		says string
	}{
		"a file": {
			file, map[string]string{"AWS_ACCESS_KEY_ID": "e", "AWS_SECRET_ACCESS_KEY": "s", "AWS_PROFILE": "two"},
			Key{"one", "a=b/c+", ""}, "",
		},
		"the environment": {
			"", map[string]string{"AWS_ACCESS_KEY_ID": "e", "AWS_SECRET_ACCESS_KEY": "s", "AWS_SESSION_TOKEN": "t"},
			Key{"e", "s", "t"}, "",
		},
		"a file named by it": {
			"", map[string]string{"AWS_SHARED_CREDENTIALS_FILE": file, "AWS_PROFILE": "two"},
			Key{"two", secret, "t"}, "",
		},
		"none":           {"", map[string]string{"HOME": dir}, Key{}, "backup.credentials_file"},
		"an absent file": {file + "x", nil, Key{}, "no such file"},
		"a profile without": {
			"", map[string]string{"AWS_SHARED_CREDENTIALS_FILE": file, "AWS_PROFILE": "half"},
			Key{}, "in the profile [half]",
		},
		"one that others read": {open, nil, Key{}, "chmod 0600"},
		"a folder":             {dir, nil, Key{}, "is not a regular file"},
	} {
		got, err := FindKey(c.file, func(name string) string { return c.env[name] })
		if got != c.want || (err != nil) != (c.says != "") ||
			err != nil && (!strings.Contains(err.Error(), c.says) || strings.Contains(err.Error(), secret)) {
			t.Errorf("%s: %+v, %v", name, got, err)
		}
	}
}
