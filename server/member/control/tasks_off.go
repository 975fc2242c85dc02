//go:build nocontroller

// make dev and make demo build with this tag, because the controller's libraries take longest to compile.

package control

import (
	"context"
	"errors"
)

type (
	secretSource         = any
	podCertificateSigner = any
)

var errNoController = errors.New("this binary was built for development, without the Kubernetes controller. For a " +
	"full build, run: `make build`")

func (Config) publishBundle(context.Context, func(string, error)) error { return errNoController }
func (Config) publishBundleElsewhere(context.Context, func(string, error)) error {
	return errNoController
}
func (Config) followResources(context.Context, func(string, error)) error     { return errNoController }
func (Config) followSPIRE(context.Context, func(string, error)) error         { return errNoController }
func (Config) followSecretSyncs(context.Context, func(string, error)) error   { return errNoController }
func (Config) signPodCertificates(context.Context, func(string, error)) error { return errNoController }
