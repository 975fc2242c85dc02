package main

import (
	"bytes"
	"context"
	"fmt"
	"os"
	"os/exec"
	"strings"
)

// noticesPath is the same as in the packages.
const noticesPath = "usr/share/doc/countersign/NOTICES.txt"

const rootsNotice = `
%s
The root certificates in /etc/ssl/certs/ca-certificates.crt
Source: https://github.com/mozilla/nss/blob/master/lib/ckfw/builtins/certdata.txt

These certificates are a selection from Mozilla's root store, which is under the Mozilla Public
License, version 2.0: https://mozilla.org/MPL/2.0/
They were taken from the following module, which has the same licence as Go:
%s@%s
`

// noticesOf returns the licences and notices of everything in the image of the program at path.
func noticesOf(ctx context.Context, o *options, p product, path string) ([]byte, error) {
	var log bytes.Buffer
	cmd := exec.CommandContext(ctx, "go", "run", "./deploy/internal/notices", path)
	cmd.Dir, cmd.Env, cmd.Stderr = o.root, append(os.Environ(), "GOWORK=off"), &log
	text, err := cmd.Output()
	if err != nil {
		return nil, fmt.Errorf("collecting the licences: %w\n%s", err, log.Bytes())
	}
	if !p.Roots {
		return text, nil
	}

	roots, err := ownDependency(rootsModule)
	if err != nil {
		return nil, err
	}
	return fmt.Appendf(text, rootsNotice, strings.Repeat("=", 80), roots.Path, roots.Version), nil
}
