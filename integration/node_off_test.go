//go:build !integration

package integration

import (
	"flag"
	"fmt"
	"runtime"
)

func closeNodes() {} // there are none

// together runs two tests per core unless -parallel is set, because they wait for processes most of the time.
func together() error {
	flag.Parse()
	if n := flag.Lookup("test.parallel"); n.Value.String() == fmt.Sprint(runtime.GOMAXPROCS(0)) {
		return n.Value.Set(fmt.Sprint(2 * runtime.GOMAXPROCS(0)))
	}
	return nil
}
