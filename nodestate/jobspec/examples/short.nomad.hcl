job "example" {
  type = "service"

  group "main" {
    task "server" {
      driver = "raw_exec"

      config {
        command = "python3"
        args    = ["-c", "import time; time.sleep(3600)"]
      }
    }
  }
}
