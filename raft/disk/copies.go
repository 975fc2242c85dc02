package disk

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
)

// asidePrefix begins the names of the folders that hold an operator's copies of snapshots.
const asidePrefix = "set-aside-"

// indexOf returns the last entry of a snapshot by its folder's name, which is term-index-milliseconds. It reports false
// for somebody else's folder, such as lost+found or one named by a date.
func (s *Snapshots) indexOf(name string) (index uint64, ours bool) {
	var term uint64
	var ms int64
	if _, err := fmt.Sscanf(name, "%d-%d-%d", &term, &index, &ms); err != nil {
		return 0, false
	}
	const lastYear = 9999 // a clock that begins at 1970 is past this after ten seconds
	return index, name == fmt.Sprintf("%d-%d-%d", term, index, ms) && (ms > lastYear || s.checkMeta(name) == nil)
}

// setCopiesAside moves an operator's copies of snapshots out of the folder. Hraft would count one among those that it
// keeps, and delete the original for it. It then names all that were set aside, since no purge reaches them.
func (s *Snapshots) setCopiesAside() error {
	all, err := os.ReadDir(s.path)
	if err != nil {
		return err
	}
	dir := filepath.Dir(s.path)
	for _, e := range all {
		name := e.Name()
		_, ours := s.indexOf(name)
		if ours || !e.IsDir() || strings.HasSuffix(name, ".tmp") || !s.has(filepath.Join(name, "meta.json")) {
			continue
		}
		from := filepath.Join(s.path, name)
		to, err := os.MkdirTemp(dir, asidePrefix)
		if err == nil {
			if err = os.Rename(from, filepath.Join(to, name)); err != nil {
				os.Remove(to)
			}
		}
		if err != nil && s.has(name) { // else another snapshot has moved it
			return fmt.Errorf("%s is an extra copy of a Raft snapshot, and cannot be moved away automatically (%w). "+
				"Move it out of the snapshots directory", from, err)
		}
	}
	if all, err = os.ReadDir(dir); err != nil {
		return err
	}
	for _, e := range all {
		if strings.HasPrefix(e.Name(), asidePrefix) {
			s.log.Warn("a copy of a snapshot was moved out of the snapshots directory; it may contain destroyed "+
				"secrets, so delete it or store it elsewhere",
				"folder", filepath.Join(dir, e.Name()))
		}
	}
	return nil
}
