package files

import (
	"os"
	"path/filepath"
	"testing"
)

// resolved returns the path that a program such as PHP caches for the key.
func resolved(t *testing.T, dir string) string {
	t.Helper()
	path, err := filepath.EvalSymlinks(dir + "/key")
	must(t, err)
	return path
}

func TestOnlyAChangeMakesAGeneration(t *testing.T) {
	for name, change := range map[string]func([]File) []File{
		"nothing":      func(l []File) []File { return l },
		"data":         func([]File) []File { return pair("d", "k") },
		"mode":         func(l []File) []File { l[0].Mode = 0o600; return l },
		"owner":        func(l []File) []File { l[0].UID = 1234; return l },
		"group":        func(l []File) []File { l[0].GID = 1234; return l },
		"file's name":  func(l []File) []File { l[0].Name = "other"; return l },
		"file's count": func(l []File) []File { return l[1:] },
	} {
		t.Run(name, func(t *testing.T) {
			if name == "owner" || name == "group" {
				needRoot(t)
			}
			dir := t.TempDir()
			must(t, publishIn(dir, pair("c", "k")))
			for _, list := range [][]File{change(pair("c", "k")), pair("c", "k")} {
				before := resolved(t, dir)
				must(t, os.Remove(dir+"/key")) // as after a crash before the links were made
				must(t, publishIn(dir, list))
				if moved, want := resolved(t, dir) != before, name != "nothing"; moved != want {
					t.Errorf("the key has moved: %t, want %t", moved, want)
				}
			}
		})
	}
}

func TestCachedPathOutlastsItsGeneration(t *testing.T) {
	for _, third := range []string{"2", "3"} { // the first key goes with the third call, even if that changes nothing
		dir := t.TempDir()
		must(t, publishIn(dir, pair("1", "1")))
		cached := resolved(t, dir)
		must(t, publishIn(dir, pair("2", "2")))
		wantFile(t, cached, "1", 0o600)
		must(t, publishIn(dir, pair(third, third)))
		wantFile(t, cached, third, 0o600)
		must(t, removeFrom(dir, "key"))
		if data, err := os.ReadFile(cached); !os.IsNotExist(err) {
			t.Errorf("the removed key reads as %q (%v), want no file", data, err)
		}
	}
}
