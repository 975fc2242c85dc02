package main

import (
	"bytes"
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"runtime/debug"
	"slices"
	"strings"
)

// component is a module, or Go's runtime and standard library.
type component struct {
	root   string
	source string          // the address of its source; empty for our own module
	dirs   map[string]bool // the directories below root whose files are linked, and their parents
}

// components are keyed by name and version.
type components map[string]*component

// listedPackage and listedModule are parts of the output of go list.
type listedPackage struct {
	Dir, Root  string
	EmbedFiles []string
	Module     *listedModule // nil in the standard library
}

type listedModule struct {
	Path, Version, Dir string
	Main               bool
	Replace            *listedModule
}

// addProgram adds all that a program links. The program itself names only its modules. Its packages matter too,
// because a module may keep code of other authors in a directory with its own licence.
func (all components) addProgram(info *debug.BuildInfo) error {
	packages, err := listPackages(info)
	if err != nil {
		return err
	}

	listed := map[string]string{}
	for _, p := range packages {
		m := p.Module
		if m == nil {
			all.add("Go's runtime and standard library, "+info.GoVersion, goLicenceDir(p.Root), "https://go.dev/dl/")
			continue
		}

		listed[m.Path] = m.Version
		if m.Replace != nil && m.Replace.Version != "" {
			m = m.Replace
		}
		name, source := m.Path+"@"+m.Version, sourceAddress(m.Path)
		if m.Main {
			name, source = "Countersign", ""
		}
		c := all.add(name, m.Dir, source)
		c.addDir(p.Dir)
		for _, file := range p.EmbedFiles {
			c.addDir(filepath.Join(p.Dir, filepath.Dir(file)))
		}
	}

	for _, m := range info.Deps {
		if listed[m.Path] != m.Version {
			return fmt.Errorf("the program links %s@%s, but this source does not. Build the program again",
				m.Path, m.Version)
		}
	}
	return nil
}

// listPackages lists a program's packages for the platform and tags with which it was built.
func listPackages(info *debug.BuildInfo) ([]listedPackage, error) {
	tags, env := "", os.Environ()
	for _, s := range info.Settings {
		switch {
		case s.Key == "-tags":
			tags = s.Value
		case s.Key == "CGO_ENABLED", strings.HasPrefix(s.Key, "GO"):
			env = append(env, s.Key+"="+s.Value)
		}
	}

	var log bytes.Buffer
	cmd := exec.Command("go", "list", "-deps", "-json=Dir,Root,EmbedFiles,Module", "-tags="+tags, "--", info.Path)
	cmd.Env, cmd.Stderr = env, &log
	out, err := cmd.Output()
	if err != nil {
		return nil, fmt.Errorf("listing the program's packages: %w\n%s", err, log.Bytes())
	}

	var packages []listedPackage
	for d := json.NewDecoder(bytes.NewReader(out)); d.More(); {
		var p listedPackage
		if err := d.Decode(&p); err != nil {
			return nil, fmt.Errorf("reading the output of go list: %w", err)
		}
		packages = append(packages, p)
	}
	return packages, nil
}

func (all components) add(name, root, source string) *component {
	if all[name] == nil {
		all[name] = &component{root: root, source: source, dirs: map[string]bool{".": true}}
	}
	return all[name]
}

func (c *component) addDir(path string) {
	for dir := filepath.Join(".", strings.TrimPrefix(path, c.root)); !c.dirs[dir]; dir = filepath.Dir(dir) {
		c.dirs[dir] = true
	}
}

// goLicenceDir returns the directory with Go's licence. Some distributions move that file out of GOROOT. The modules
// that Go vendors have the same one.
func goLicenceDir(goroot string) string {
	if _, err := os.Stat(filepath.Join(goroot, "LICENSE")); err != nil {
		return filepath.Join(goroot, "src/vendor/golang.org/x/crypto")
	}
	return goroot
}

// sourceAddress returns the web address of a module. GitHub has no page for a module's path below its repository.
func sourceAddress(module string) string {
	if parts := strings.Split(module, "/"); parts[0] == "github.com" && len(parts) > 3 {
		module = strings.Join(parts[:3], "/")
	}
	return "https://" + module
}

var (
	licenceName = regexp.MustCompile(`(?i)^(\w+[-_])*((un)?licen[cs]es?|copying)([-_.].*)?$`)
	noticeName  = regexp.MustCompile(`(?i)^(\w+[-_])*(notices?|patents|copyright)([-_.].*)?$`)
	codeName    = regexp.MustCompile(`\.(go|sh|py|proto|json|ya?ml|html|tmpl|tpl)$`)
)

// legalFiles returns the licences and notices that apply to the linked code, relative to the root and sorted.
func (c *component) legalFiles() ([]string, error) {
	var files []string
	for dir := range c.dirs {
		entries, err := os.ReadDir(filepath.Join(c.root, dir))
		if err != nil {
			return nil, err
		}
		for _, e := range entries {
			legal := licenceName.MatchString(e.Name()) || noticeName.MatchString(e.Name())
			if legal && !e.IsDir() && !codeName.MatchString(e.Name()) {
				files = append(files, filepath.Join(dir, e.Name()))
			}
		}
	}
	slices.Sort(files)
	return files, nil
}

// coversModule reports whether a file of legalFiles is a licence for the whole module.
func coversModule(file string) bool {
	return filepath.Dir(file) == "." && licenceName.MatchString(file)
}
