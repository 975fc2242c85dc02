package footprint

import (
	"os"
	"reflect"
	"slices"
	"testing"
)

func TestUnmodifiedMappings(t *testing.T) {
	mapping := func(head, anonymous, swap string) string {
		return head + "\nRss: 64 kB\nAnonymous: " + anonymous + " kB\nSwap: " + swap + " kB\nVmFlags: rd ex mr mw me\n"
	}
	smaps := mapping("00400000-00b04000 r-xp 00000000 fe:00 77 /opt/my agent", "0", "0") +
		mapping("00b04000-01316000 r--p 00704000 fe:00 77 /opt/my agent", "0", "0") +
		mapping("01316000-01388000 rw-p 00f16000 fe:00 77 /opt/my agent", "0", "0") +
		mapping("02000000-02001000 r--p 00000000 fe:00 77 /opt/my agent", "4", "0") +
		mapping("03000000-03001000 r--p 00000000 fe:00 77 /opt/my agent", "0", "4") +
		mapping("03001000-03002000 r--p 00000000 fe:00 78 /etc/ld.so.cache", "0", "0") +
		mapping("04000000-04001000 r-xp 00000000 00:00 0 [vdso]", "0", "0") +
		"05000000-05001000 r--p 00000000 fe:00 77 /opt/my agent\nRss: 4 kB\n"
	want := []addressRange{{0x400000, 0xb04000}, {0xb04000, 0x1316000}}
	if got := unmodifiedMappings(smaps, "/opt/my agent"); !slices.Equal(got, want) {
		t.Errorf("got %x, want %x", got, want)
	}
}

func TestOwnCodeIsUnmodified(t *testing.T) {
	smaps, err := os.ReadFile("/proc/self/smaps")
	if err != nil {
		t.Skip(err)
	}
	program, _ := os.Readlink("/proc/self/exe")
	code := reflect.ValueOf(Release).Pointer()
	if !slices.ContainsFunc(unmodifiedMappings(string(smaps), program), func(r addressRange) bool {
		return r.from <= code && code < r.to
	}) {
		t.Errorf("the code at %x is in no mapping that can be released", code)
	}
}
