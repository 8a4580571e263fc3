package savedir

import "testing"

func TestReadMarkReportsFilesRemovedAfterTheRun(t *testing.T) {
	for name, c := range map[string]struct {
		mark func(*Dir, Mark) error
		want string
	}{
		"the run removed it": {(*Dir).MarkUnsaved, ""},
		"the disk was full":  {(*Dir).Mark, "cursor"},
	} {
		d, err := Open(t.TempDir())
		if err != nil {
			t.Fatal(err)
		}
		defer d.Close()
		if err := c.mark(d, Mark{Token: "7"}); err != nil {
			t.Fatal(err)
		}
		if m, got, err := d.ReadMark(Files{{Name: "cursor"}}); err != nil || m.Token != "7" || got != c.want {
			t.Errorf("%s: got %+v, %q, %v, want %q", name, m, got, err, c.want)
		}
	}
}
