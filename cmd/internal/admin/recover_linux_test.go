package admin

import (
	"strings"
	"testing"

	"countersign.io/countersign/config"
)

func TestStepsAfterARecoveryFitThePlatform(t *testing.T) {
	for statefulSet, isPod := range map[string]bool{"": false, "countersign": true} {
		var c config.Server
		c.Kubernetes.StatefulSet = statefulSet
		steps := rejoinAfterRecovery(&c)
		if strings.Contains(steps, "PersistentVolumeClaim") != isPod || strings.Contains(steps, "token") == isPod {
			t.Errorf("for a pod: %t, got the steps %q", isPod, steps)
		}
	}
}
