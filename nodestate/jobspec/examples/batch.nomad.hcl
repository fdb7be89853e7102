job "report" {
  datacenters = ["*"]
  type        = "batch"

  group "crunch" {
    count = 3

    task "crunch" {
      driver = "raw_exec"

      config {
        command = "python3"
        args    = ["-c", "print(sum(range(1_000_000)))"]
      }

      resources {
        cpu    = 200 # MHz
        memory = 128 # MB
      }
    }
  }
}
