package node

import (
	"fmt"
	"io/fs"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
)

// AddLinked adds dynamically linked files of this machine with their libraries. Each keeps its path below root.
func (i *Image) AddLinked(root string, files ...string) error {
	if i.Files == nil {
		i.Files = map[string]string{}
	}
	i.Files["/etc/ld.so.cache"] = "/etc/ld.so.cache" // for libraries outside the loader's own directories
	for _, f := range files {
		out, err := exec.Command("ldd", f).Output()
		if err != nil {
			return fmt.Errorf("listing the libraries of %s: %w: make integration installs or unpacks it", f, err)
		}
		for _, lib := range regexp.MustCompile(`/\S+`).FindAllString(string(out), -1) {
			i.Files[lib] = lib
		}
		i.Files[strings.TrimPrefix(f, root)] = f
	}
	return nil
}

// AddFolder adds the files below a folder of this machine. Each keeps its path below root.
func (i *Image) AddFolder(root, folder string) error {
	if i.Files == nil {
		i.Files = map[string]string{}
	}
	return filepath.WalkDir(folder, func(path string, d fs.DirEntry, err error) error {
		if err == nil && d.Type().IsRegular() {
			i.Files[strings.TrimPrefix(path, root)] = path
		}
		return err
	})
}
