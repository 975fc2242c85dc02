// Command typecheck checks the types of packages and their dependencies for another platform. It generates no code, so
// it takes a fraction of a cross-compilation's time. make cross runs it.
//
//	typecheck DIRECTORY OS/ARCH PACKAGE...
package main

import (
	"errors"
	"fmt"
	"os"
	"strings"

	"golang.org/x/tools/go/packages"
)

func main() {
	if len(os.Args) < 4 {
		fmt.Fprintln(os.Stderr, "usage: typecheck DIRECTORY OS/ARCH PACKAGE...")
		os.Exit(2)
	}
	if err := check(os.Args[1], os.Args[2], os.Args[3:]); err != nil {
		fmt.Fprintf(os.Stderr, "The type check for %s failed:\n%v\n", os.Args[2], err)
		os.Exit(1)
	}
}

func check(dir, platform string, patterns []string) error {
	system, arch, _ := strings.Cut(platform, "/")
	// Any narrower mode would compile the dependencies to learn their types.
	loaded, err := packages.Load(&packages.Config{
		Dir: dir, Mode: packages.LoadAllSyntax,
		Env: append(os.Environ(), "CGO_ENABLED=0", "GOOS="+system, "GOARCH="+arch),
	}, patterns...)
	if err != nil {
		return err
	}
	if len(loaded) == 0 {
		return errors.New("no package was found")
	}
	var errs []error
	for pkg := range packages.Postorder(loaded) {
		for _, err := range pkg.Errors {
			errs = append(errs, err)
		}
	}
	return errors.Join(errs...)
}
