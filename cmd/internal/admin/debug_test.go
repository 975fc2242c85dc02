package admin

import (
	"testing"
	"time"
)

func TestCaptureMustEndBeforeTheSVID(t *testing.T) {
	inAnHour := time.Now().Add(time.Hour)
	if err := checkOutlasts(inAnHour, 2*time.Hour); err == nil {
		t.Error("a capture that outlasts the SVID was accepted")
	}
	for _, expires := range []time.Time{inAnHour, {}} {
		if err := checkOutlasts(expires, time.Minute); err != nil {
			t.Errorf("until %v: %v", expires, err)
		}
	}
}
