package main

import (
	"os"
	"strings"
	"testing"
)

func TestHabits(t *testing.T) {
	t.Chdir(t.TempDir())
	for line, want := range map[string]string{
		`if _ = pool.Close(); code(err) == 1045 {}`: "does not use",
		`if f(); ok {}`:                          "does not use",
		`if s.n++; s.n > 1 {}`:                   "",
		`if v, err := f(); err != nil {}`:        "",
		`_ = a && b || c`:                        "&& with ||",
		`_ = (a && b) || c`:                      "",
		`t.Errorf("%+v", sum)`:                   "without a word",
		`w.t.Fatalf("%s:\n%.20q", a, b)`:         "without a word",
		`t.Errorf("traffic = %+v, want 8", sum)`: "",
		`_ = fmt.Errorf("%w: %v", a, b)`:         "",
	} {
		// The same line stands twice, and only the second is new.
		if err := os.WriteFile("a.go", []byte("package a\nfunc _() {\n"+line+"\n"+line+"\n}\n"), 0o600); err != nil {
			t.Fatal(err)
		}
		var out strings.Builder
		status := run(strings.NewReader("+++ b/a.go\n@@ -3,0 +4 @@\n+"+line+"\n+++ /dev/null\n"), &out)
		got := out.String()
		if (status == 0) != (want == "") || !strings.Contains(got, want) || strings.Contains(got, "a.go:3") {
			t.Errorf("%s: got status %d and %q, want %q in line 4", line, status, got, want)
		}
	}
}
