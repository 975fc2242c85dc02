// Command packages packs built programs as .deb, .rpm and a tarball with an install script, and the Helm chart.
// It also packs the admin program for macOS and Windows. "make package" and "make admin" build its inputs and run it.
// It is a module of its own, so that its dependencies reach no binary of the product.
package main

import (
	"bytes"
	"crypto/sha256"
	"flag"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"time"
)

// options are what the packages depend on.
type options struct {
	root       string // folder of the product's module
	stage      string // has ARCH/ with the programs, ARCH/pkcs11/, OS/ARCH/, man/ and completions/
	out        string
	version    string // as a package manager orders it
	maintainer string
	created    time.Time // of every file
}

func main() {
	if err := run(os.Args[1:], os.Stdout); err != nil {
		fmt.Fprintln(os.Stderr, "packages:", err)
		os.Exit(1)
	}
}

func run(args []string, stdout io.Writer) error {
	var o options
	f := flag.NewFlagSet("packages", flag.ContinueOnError)
	f.StringVar(&o.root, "root", "../..", "folder of the product's module")
	f.StringVar(&o.stage, "stage", "", "folder with ARCH/, man/ and completions/")
	f.StringVar(&o.out, "out", "", "folder for the packages")
	f.StringVar(&o.maintainer, "maintainer", "The Countersign authors", "who answers for these packages")
	described := f.String("version", "dev", "a semantic version, or what git describe prints")
	seconds := f.Int64("time", 0, "the commit's time, in seconds since 1970")
	archs := f.String("arch", "amd64 arm64", "architectures")
	pkcs11 := f.String("pkcs11", "", "architectures that also get the package with PKCS#11, from ARCH/pkcs11/")
	admin := f.String("admin", "", "platforms (OS/ARCH) that get an archive with only the admin program")
	formats := f.String("format", "deb rpm tar.gz", "formats; chart adds the Helm chart")
	if err := f.Parse(args); err != nil {
		return err
	}
	if o.stage == "" || o.out == "" || f.NArg() > 0 {
		return fmt.Errorf("-stage and -out are required, and positional arguments are not accepted. Use \"make " +
			"package\"")
	}
	o.created = time.Unix(*seconds, 0).UTC()
	o.version = packageVersion(*described, o.created)
	if err := os.MkdirAll(o.out, 0o755); err != nil {
		return err
	}
	var sums bytes.Buffer
	save := func(name string, data []byte) error {
		name = fileName(name)
		fmt.Fprintf(&sums, "%x  %s\n", sha256.Sum256(data), name)
		fmt.Fprintf(stdout, "%s (%d MiB)\n", filepath.Join(o.out, name), len(data)>>20)
		return os.WriteFile(filepath.Join(o.out, name), data, 0o644)
	}
	wanted := strings.Fields(*formats)
	if i := slices.Index(wanted, "chart"); i >= 0 { // one for all architectures
		wanted = slices.Delete(wanted, i, i+1)
		var packed bytes.Buffer
		name, err := o.chart(&packed, *described)
		if err != nil {
			return fmt.Errorf("packing the chart: %w", err)
		}
		if err := save(name, packed.Bytes()); err != nil {
			return err
		}
	}
	for _, platform := range strings.Fields(*admin) {
		var packed bytes.Buffer
		name, err := o.admin(&packed, platform)
		if err != nil {
			return fmt.Errorf("packing the admin program for %s: %w", platform, err)
		}
		if err := save(name, packed.Bytes()); err != nil {
			return err
		}
	}
	var variants []variant
	for _, arch := range strings.Fields(*archs) {
		variants = append(variants, variant{arch: arch})
	}
	for _, arch := range strings.Fields(*pkcs11) {
		if !slices.Contains(variants, variant{arch: arch}) {
			return fmt.Errorf("-pkcs11 %s must also be listed in -arch, because the PKCS#11 package uses the agent "+
				"from that build", arch)
		}
		variants = append(variants, variant{arch: arch, pkcs11: true})
	}
	for _, v := range variants {
		files, err := o.files(v)
		if err != nil {
			return err
		}
		for _, format := range wanted {
			var packed bytes.Buffer
			name, err := o.pack(&packed, format, v, files)
			if err != nil {
				return fmt.Errorf("packing the %s of %s for %s: %w", format, v.name(), v.arch, err)
			}
			if err := save(name, packed.Bytes()); err != nil {
				return err
			}
		}
	}
	return os.WriteFile(filepath.Join(o.out, "SHA256SUMS"), sums.Bytes(), 0o644)
}

// fileName replaces the tilde of a prerelease. GitHub would rename the file, and SHA256SUMS would no longer cover it.
func fileName(name string) string { return strings.ReplaceAll(name, "~", "-") }

// revision tells packages of one version apart. All commits between two releases have the same version, so the commit's
// time orders them.
func (o *options) revision() string {
	if strings.HasSuffix(o.version, "~dev") {
		return o.created.Format("20060102150405")
	}
	return "1"
}

// packageVersion turns a semantic version, or the output of git describe, into a version that dpkg and rpm order as the
// history does. A prerelease comes before its release, and later commits come after it. For any other text the
// commit's time gives the order.
func packageVersion(described string, committed time.Time) string {
	m := regexp.MustCompile(`^v?(\d+\.\d+\.\d+)(?:-([0-9A-Za-z.-]+?))??(?:-(\d+)-g([0-9a-f]+))?(-dirty)?$`).
		FindStringSubmatch(described)
	if m == nil {
		return "0.0.0+" + committed.Format("20060102150405")
	}
	v := m[1]
	if m[2] != "" {
		v += "~" + strings.ReplaceAll(m[2], "-", ".")
	}
	if m[3] != "" {
		v += "+" + m[3] + ".g" + m[4]
	}
	if m[5] != "" {
		v += "+dirty"
	}
	return v
}
