package main

import (
	"archive/tar"
	"compress/gzip"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path"
	"path/filepath"
	"slices"
	"strings"

	"github.com/goreleaser/nfpm/v2"
	"github.com/goreleaser/nfpm/v2/deb"
	"github.com/goreleaser/nfpm/v2/files"
	"github.com/goreleaser/nfpm/v2/rpm"
)

// file is one installed file. Its mode does not depend on the umask of whoever builds.
type file struct {
	from, to string
	mode     fs.FileMode
}

// variant is one package for one architecture.
type variant struct {
	arch   string
	pkcs11 bool // countersign is linked with glibc, so that it can load an HSM's module
}

const plainName = "countersign"

func (v variant) name() string {
	if v.pkcs11 {
		return plainName + "-pkcs11"
	}
	return plainName
}

func (o *options) own(name string) string {
	return filepath.Join(o.root, "deploy/packages/files", name)
}

// files lists what all formats install.
func (o *options) files(v variant) (out []file, err error) {
	if v.arch != "amd64" && v.arch != "arm64" {
		return nil, fmt.Errorf("-arch %s is not supported (expected amd64 or arm64)", v.arch)
	}
	program := filepath.Join(o.stage, v.arch, "countersign")
	if v.pkcs11 {
		program = filepath.Join(o.stage, v.arch, "pkcs11", "countersign")
		if err := checkGlibc(program, minGlibc); err != nil {
			return nil, err
		}
	}
	for _, set := range []struct {
		pattern, folder string
		mode            fs.FileMode
	}{
		{program, "/usr/bin", 0o755},
		{filepath.Join(o.stage, v.arch, "countersign-agent"), "/usr/bin", 0o755},
		{filepath.Join(filepath.Dir(program), noticesName), docDir, 0o644},
		{filepath.Join(o.root, "cmd/internal/admin/setup/defaults/*.yaml"), "/etc/countersign", 0o644},
		{o.own("*.service"), "/usr/lib/systemd/system", 0o644},
		{o.own("*.timer"), "/usr/lib/systemd/system", 0o644},
		{o.own("needrestart/*.conf"), "/etc/needrestart/conf.d", 0o644},
		{filepath.Join(o.stage, "man/*.1.gz"), "/usr/share/man/man1", 0o644},
		{filepath.Join(o.stage, "completions/bash/*"), "/usr/share/bash-completion/completions", 0o644},
		{filepath.Join(o.stage, "completions/zsh/*"), "/usr/share/zsh/site-functions", 0o644},
		{filepath.Join(o.stage, "completions/fish/*"), "/usr/share/fish/vendor_completions.d", 0o644},
	} {
		found, err := filepath.Glob(set.pattern)
		if err != nil || len(found) == 0 {
			return nil, fmt.Errorf("%s does not exist. Build it with \"make package\"", set.pattern)
		}
		for _, from := range found {
			out = append(out, file{from, path.Join(set.folder, filepath.Base(from)), set.mode})
		}
	}
	for _, name := range manual {
		found, err := filesBelow(filepath.Join(o.root, name), path.Join(docDir, name))
		if err != nil {
			return nil, err
		}
		out = append(out, found...)
	}
	return out, nil
}

const docDir = "/usr/share/doc/countersign"

// noticesName is the output of deploy/internal/notices for a package's programs. It is staged beside countersign.
const noticesName = "NOTICES.txt"

// manual is the documentation and what it links to. It keeps the layout of the source, so that the links work.
var manual = []string{
	"LICENSE", "README.md", "CONTRIBUTING.md", "SECURITY.md", "docs", "raft/DESIGN.md", "deploy/chart/monitoring",
	"examples",
}

// filesBelow lists a file, or all files below a folder, except hidden ones such as an editor's.
func filesBelow(from, to string) (out []file, err error) {
	err = filepath.WalkDir(from, func(name string, d fs.DirEntry, err error) error {
		if err == nil && !d.IsDir() && !strings.HasPrefix(d.Name(), ".") {
			out = append(out, file{name, path.Join(to, strings.TrimPrefix(name, from)), 0o644})
		}
		return err
	})
	return out, err
}

// ownedDirs lists the folders that belong to the package, and are removed with it.
func ownedDirs(all []file) []string {
	dirs := []string{"/etc/countersign"}
	for _, f := range all {
		for dir := path.Dir(f.to); strings.HasPrefix(dir, docDir); dir = path.Dir(dir) {
			dirs = append(dirs, dir)
		}
	}
	slices.Sort(dirs)
	return slices.Compact(dirs)
}

// pack writes one package and returns its usual file name.
func (o *options) pack(w io.Writer, format string, v variant, all []file) (string, error) {
	var packager nfpm.Packager
	switch format {
	case "deb":
		packager = deb.Default
	case "rpm":
		packager = rpm.DefaultRPM
	case "tar.gz":
		folder := fileName(v.name() + "-" + o.version + "-linux-" + v.arch)
		return folder + ".tar.gz", o.tarball(w, folder, all)
	default:
		return "", errors.New("the format must be chart, deb, rpm or tar.gz")
	}
	info := &nfpm.Info{
		Name: v.name(), Arch: v.arch, Platform: "linux", Version: o.version, VersionSchema: "none",
		Section: "admin", Priority: "optional", License: "Apache-2.0", Maintainer: o.maintainer, MTime: o.created,
		Release: o.revision(),
		Description: "Certificate authority and workload identity server\n" +
			"A member of the cluster, the agent that serves the SPIFFE Workload API,\n" +
			"and the commands that operate them.",
	}
	info.Scripts = nfpm.Scripts{
		PostInstall: o.own("configure.sh"), PreRemove: o.own("stop.sh"), PostRemove: o.own("reload.sh"),
	}
	info.RPM.BuildHost = "localhost"
	info.Depends = []string{map[string]string{"deb": "passwd", "rpm": "/usr/sbin/useradd"}[format]}
	if v.pkcs11 {
		info.Description += "\nThis build can keep its keys in an HSM, by PKCS#11."
		info.Depends = append(info.Depends, glibcDependency(format))
		// Only this direction replaces. An upgrade by the plain package is refused, because a member whose key is in an
		// HSM could not start again. An .rpm would obsolete the other, which dnf applies without being asked.
		info.Conflicts = []string{plainName}
		if format == "deb" {
			info.Replaces = []string{plainName}
		}
	}
	for _, dir := range ownedDirs(all) {
		info.Contents = append(info.Contents, &files.Content{
			Destination: dir, Type: files.TypeDir, FileInfo: &files.ContentFileInfo{Mode: 0o755, MTime: o.created},
		})
	}
	for _, f := range all {
		c := &files.Content{
			Source: f.from, Destination: f.to, FileInfo: &files.ContentFileInfo{Mode: f.mode, MTime: o.created},
		}
		if strings.HasPrefix(f.to, "/etc/") {
			c.Type = files.TypeConfigNoReplace
		}
		if format == "deb" { // Debian's zsh does not look into site-functions below /usr/share
			c.Destination = strings.Replace(f.to, "/zsh/site-functions/", "/zsh/vendor-completions/", 1)
		}
		info.Contents = append(info.Contents, c)
	}
	info = nfpm.WithDefaults(info)
	return packager.ConventionalFileName(info), packager.Package(info, w)
}

// tarball packs the files below one folder, with install.sh and the scripts that the other formats run.
func (o *options) tarball(w io.Writer, folder string, all []file) error {
	scripts := []file{{o.own("install.sh"), "install.sh", 0o755}}
	for _, name := range []string{"configure.sh", "stop.sh", "reload.sh"} {
		scripts = append(scripts, file{o.own(name), "scripts/" + name, 0o644})
	}
	return o.archive(w, folder, append(scripts, all...), os.ReadFile)
}

// archive writes a compressed tar file whose bytes depend only on the files' names and contents, and the commit's time.
func (o *options) archive(w io.Writer, folder string, all []file, read func(string) ([]byte, error)) error {
	zipped := gzip.NewWriter(w)
	archive := tar.NewWriter(zipped)
	for _, f := range all {
		data, err := read(f.from)
		if err != nil {
			return err
		}
		err = archive.WriteHeader(&tar.Header{
			Name: path.Join(folder, f.to), Mode: int64(f.mode), Size: int64(len(data)), ModTime: o.created,
			Uname: "root", Gname: "root",
		})
		if err != nil {
			return err
		}
		if _, err := archive.Write(data); err != nil {
			return err
		}
	}
	return errors.Join(archive.Close(), zipped.Close())
}
